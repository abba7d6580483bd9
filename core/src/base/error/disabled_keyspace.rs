//! Recognizes this client's error for a disabled keyspace, which has no variant of its own.

use super::Error;

/// The words between the name of a keyspace that is not enabled and its state.
pub(crate) const IN_STATE: &str = "can't be used: its state is ";

impl Error {
    /// Whether the client's keyspace is disabled. The variant is [`Error::Pd`].
    ///
    /// The error is not [temporary](Self::is_temporary), since only an operator ends it. But a
    /// connected client need not be replaced: it works again once the keyspace is enabled.
    ///
    /// ```
    /// fn http_status(error: &tikv_core::Error) -> u16 {
    ///     if error.is_temporary() || error.is_keyspace_disabled() { 503 } else { 500 }
    /// }
    /// ```
    pub fn is_keyspace_disabled(&self) -> bool {
        let Error::Pd { message, .. } = self else {
            return false;
        };
        let before_state = message.strip_suffix("DISABLED");
        before_state.is_some_and(|text| text.ends_with(IN_STATE))
    }
}
