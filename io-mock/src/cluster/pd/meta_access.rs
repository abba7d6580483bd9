//! The keys that later versions of PD allow in their [metadata storage](super::meta_storage).
//! (PD: `validateMetaStorageAccess`)
//!
//! PD refuses other keys with the status `PERMISSION_DENIED`. [`GrpcCode`] lacks that one, and is
//! exhaustive, so these refusals have PD's texts and another code.

use super::Pd;
use super::meta_storage::Range;
use crate::cluster::error::{GrpcCode, GrpcError};
use crate::cluster::version::Feature;

/// The prefix of the keys of log backups, which are the only ones that can be written.
const LOG_BACKUP: &str = "/tidb/br-stream";

impl Pd {
    /// Fails if a member does not allow a read or a watch of this range.
    pub(super) fn check_meta_read(
        &self,
        member: usize,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), GrpcError> {
        if !self.member_has(member, Feature::RestrictedMetadata) {
            return Ok(());
        }
        let labels = format!("/pd/{}/region_label/", self.cluster_id);
        let contains_range = |prefix: &&str| {
            let allowed = Range::prefix(prefix.as_bytes());
            let ends_inside =
                range_end.is_empty() || (key < range_end && *range_end <= *allowed.end);
            allowed.contains(key) && ends_inside
        };
        let prefixes = ["/ms/", "resource_group/", LOG_BACKUP, &labels];
        match prefixes.iter().any(contains_range) {
            true => Ok(()),
            false => Err(refusal(
                "meta storage access is outside the allowed key prefixes",
            )),
        }
    }

    /// Fails if a member does not allow a change of this key.
    pub(super) fn check_meta_write(&self, member: usize, key: &[u8]) -> Result<(), GrpcError> {
        self.check_meta_read(member, key, &[])?;
        let is_restricted = self.member_has(member, Feature::RestrictedMetadata);
        match is_restricted && !key.starts_with(LOG_BACKUP.as_bytes()) {
            true => Err(refusal("meta storage can only modify log backup metadata")),
            false => Ok(()),
        }
    }
}

fn refusal(message: &str) -> GrpcError {
    GrpcError::new(GrpcCode::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use crate::ServerVersion;
    use crate::cluster::pd::test_util::pd;

    #[test]
    fn only_a_later_master_restricts_the_keys() {
        let mut later = pd();
        later.set_member_version(0, ServerVersion::LATER_MASTER);
        for (key, end, is_read, is_written) in [
            ("/tidb/br-stream/a", "", true, true),
            ("resource_group/controller", "", true, false),
            ("/ms/", "/ms0", true, false),
            ("/ms/", "/mt", false, false),
            ("/ms/", "\0", false, false),
            ("/global/config/a", "", false, false),
            ("/tidb/store/gcworker/saved_safe_point", "", false, false),
        ] {
            let allowed = |pd: &super::Pd| {
                let read = pd.check_meta_read(0, key.as_bytes(), end.as_bytes());
                (read.is_ok(), pd.check_meta_write(0, key.as_bytes()).is_ok())
            };
            assert_eq!(allowed(&later), (is_read, is_written), "{key}..{end}");
            assert_eq!(allowed(&pd()), (true, true), "{key}..{end}");
        }
    }
}
