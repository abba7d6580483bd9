//! Turns each column of the table into a method with one `match`, so that a request pays only for
//! the column that is read.

use bytes::Bytes;

/// Defines the properties of all requests. The row of a request to a store has these columns. Its
/// expressions read the request by the name in parentheses.
///
/// | column | value |
/// |---|---|
/// | `kind` | a [`RequestKind`](super::RequestKind): whether it reads, and may be repeated |
/// | `locks` | a [`LockEffect`](super::LockEffect) |
/// | `overdue` | a [`WhenOverdue`](super::WhenOverdue) |
/// | `streamed` | whether it has a stream of responses |
/// | `keys` | a [`Keys`](super::Keys) |
/// | `rows` | the field that the client may lower to get a smaller response, and whether a transport may refuse a large one |
/// | `start_ts` | the version that it reads, or the start timestamp of the transaction that it is about |
/// | `max_ts` | a [`MaxTs`](super::MaxTs) |
/// | `commits` | the commit timestamp, if it may commit a transaction; zero if the store chooses it |
/// | `needs` | each [`Feature`](crate::base::Feature) that it uses, with a condition if it has one |
/// | `hazards` | each [`Hazard`](super::Hazard), in the same form |
/// | `written` | the bytes for which resource control charges a write; zero if they are negligible |
/// | `error` | the field of the response that has a refusal, after its `ErrorField` |
/// | `snapshot_timeout` | whether that field can report that the store has timed out before it executed anything |
/// | `details` | the field of the response that has the details of the execution |
///
/// The row of a request to PD has a [`ServedBy`](super::ServedBy), and says whether PD serves it
/// to a client of `any_cluster`, whether it `reads_etcd` and is slow when that is, and whether it
/// is `streamed`.
macro_rules! properties {
    (
        store { $(
            $variant:ident($it:pat) {
                kind: $kind:expr, locks: $locks:ident, overdue: $overdue:ident, streamed: $streamed:literal,
                keys: $keys:expr, rows: [$( $rows:ident, size_limit: $size_limit:literal )?],
                start_ts: $start_ts:expr, max_ts: $max_ts:expr, commits: $commits:expr,
                needs: [$( $feature:ident $(if $is_needed:expr)? ),*],
                hazards: [$( $hazard:ident $(if $is_hazard:expr)? ),*], written: $written:expr,
                error: [$( $error_kind:ident $error:ident )?], snapshot_timeout: $snapshot:literal, details: [$( $details:ident )?],
            }
        )* }
        pd { $(
            $pd_variant:ident { by: $by:ident, any_cluster: $any_cluster:literal, reads_etcd: $etcd:literal, streamed: $pd_streamed:literal }
        )* }
    ) => {
        // Most columns of most rows do not read the request.
        #[allow(unused_variables)]
        impl Command {
            /// The kind of the request. One to PD counts as a write.
            #[inline]
            pub(crate) fn kind(&self) -> RequestKind {
                match self {
                    $( Command::$variant($it) => $kind, )*
                    $( Command::$pd_variant(_) )|* => RequestKind::Write,
                }
            }

            #[inline]
            pub(super) fn locks(&self) -> LockEffect {
                match self {
                    $( Command::$variant(_) => LockEffect::$locks, )*
                    $( Command::$pd_variant(_) )|* => LockEffect::Untouched,
                }
            }

            /// The conditions under which the request is also sent to another store.
            #[inline]
            pub(crate) fn when_overdue(&self) -> WhenOverdue {
                match self {
                    $( Command::$variant(_) => WhenOverdue::$overdue, )*
                    $( Command::$pd_variant(_) )|* => WhenOverdue::Stays,
                }
            }

            /// Whether the request has a stream of responses.
            pub const fn is_streamed(&self) -> bool {
                match self {
                    $( Command::$variant(_) => $streamed, )*
                    $( Command::$pd_variant(_) => $pd_streamed, )*
                }
            }

            pub(super) fn named_keys(&self) -> Keys<'_> {
                match self {
                    $( Command::$variant($it) => $keys, )*
                    $( Command::$pd_variant(_) )|* => Keys::Unnamed,
                }
            }

            /// Whether this is a scan or a batch get of more than one row.
            ///
            /// A transport that limits the size of responses does so only for these, since the
            /// caller could not make another response smaller. It replies with
            /// [`TransportError::Refused`](crate::driver::TransportError::Refused), which is not
            /// retried.
            pub fn reads_several_rows(&self) -> bool {
                match self {
                    $( Command::$variant(request) => false $( || ($size_limit && request.$rows.rows() > 1) )?, )*
                    $( Command::$pd_variant(_) )|* => false,
                }
            }

            /// Lowers the row limit of a scan to `max_rows`, or truncates the keys of a batch get.
            /// Returns the number of rows that the request may then read; `u32::MAX` for other
            /// requests.
            pub(crate) fn limit_rows(&mut self, max_rows: u32) -> u32 {
                match self {
                    $( Command::$variant(request) => u32::MAX $( .min(request.$rows.lower_to(max_rows)) )?, )*
                    $( Command::$pd_variant(_) )|* => u32::MAX,
                }
            }

            /// The version that a request reads, or the start timestamp of the transaction that it
            /// is about.
            pub(crate) fn start_ts(&self) -> Option<u64> {
                match self {
                    $( Command::$variant($it) => $start_ts, )*
                    $( Command::$pd_variant(_) )|* => None,
                }
            }

            #[inline(always)]
            pub(super) fn max_ts(&self) -> MaxTs {
                match self {
                    $( Command::$variant($it) => $max_ts, )*
                    $( Command::$pd_variant(_) )|* => MaxTs::Unchanged,
                }
            }

            pub(super) fn commit_point(&self) -> Option<u64> {
                match self {
                    $( Command::$variant($it) => $commits, )*
                    $( Command::$pd_variant(_) )|* => None,
                }
            }

            /// Whether only a store with this feature may get the request.
            #[inline]
            pub(crate) fn uses(&self, feature: Feature) -> bool {
                feature == Feature::MinimumVersion || match self {
                    $( Command::$variant($it) => false $( || (feature == Feature::$feature $( && $is_needed )?) )*, )*
                    $( Command::$pd_variant(_) )|* => false,
                }
            }

            /// Whether the request has this hazard.
            pub(crate) fn has(&self, hazard: Hazard) -> bool {
                match self {
                    $( Command::$variant($it) => false $( || (hazard == Hazard::$hazard $( && $is_hazard )?) )*, )*
                    $( Command::$pd_variant(_) )|* => false,
                }
            }

            /// The size of the keys and values for which resource control charges a write.
            pub(crate) fn written_bytes(&self) -> usize {
                match self {
                    $( Command::$variant($it) => $written, )*
                    $( Command::$pd_variant(_) )|* => 0,
                }
            }

            /// `None` for a request to a store.
            pub(super) fn served_by(&self) -> Option<ServedBy> {
                match self {
                    $( Command::$variant(_) )|* => None,
                    $( Command::$pd_variant(_) => Some(ServedBy::$by), )*
                }
            }

            /// Whether PD serves the request to a client of any cluster.
            pub(crate) fn lacks_cluster_check(&self) -> bool {
                match self {
                    $( Command::$variant(_) )|* => false,
                    $( Command::$pd_variant(_) => $any_cluster, )*
                }
            }

            /// Whether a timeout of the request may be due to a slow etcd rather than an outage.
            pub(crate) fn reads_etcd(&self) -> bool {
                match self {
                    $( Command::$variant(_) )|* => false,
                    $( Command::$pd_variant(_) => $etcd, )*
                }
            }
        }

        // The pages of scans are responses without errors and details.
        #[allow(unused_variables)]
        impl Response {
            /// TiKV's text for the refusal of the request. Locks, conflicts and other key errors
            /// with a field of their own are not refusals.
            pub(crate) fn refusal_text(&self) -> Option<&str> {
                match self {
                    $( Response::$variant(response) => {
                        None $( .or(ErrorField::$error_kind(&response.$error).refusal_text()) )?
                    } )*
                    Response::ScanPage(_) | Response::RawScanPage(_) $( | Response::$pd_variant(_) )* => None,
                }
            }

            /// Whether the store gave up while it waited for its snapshot. TiKV reports that as an
            /// error of the command, not as a region error, although it has executed nothing.
            #[inline(always)]
            pub(crate) fn is_snapshot_timeout(&self) -> bool {
                match self {
                    $( Response::$variant(response) => {
                        $snapshot $( && ErrorField::$error_kind(&response.$error).is_snapshot_timeout() )?
                    } )*
                    Response::ScanPage(_) | Response::RawScanPage(_) $( | Response::$pd_variant(_) )* => false,
                }
            }

            /// The execution details that TiKV reports for a request.
            pub(crate) fn exec_details(&self) -> Option<&kvrpcpb::ExecDetailsV2> {
                match self {
                    $( Response::$variant(response) => None $( .or(response.$details.as_deref()) )?, )*
                    Response::ScanPage(_) | Response::RawScanPage(_) $( | Response::$pd_variant(_) )* => None,
                }
            }
        }

        // Without an error field, `snapshot_timeout: true` would make each response a timeout.
        $( const _: () = {
            let error_fields: &[&str] = &[$( stringify!($error) )?];
            assert!(!$snapshot || !error_fields.is_empty());
        }; )*
    };
}

pub(super) use properties;

/// A field that decides how many rows a request reads.
pub(super) trait RowsField {
    fn rows(&self) -> u32;

    /// Returns the rows that remain.
    fn lower_to(&mut self, max_rows: u32) -> u32;
}

impl RowsField for u32 {
    fn rows(&self) -> u32 {
        *self
    }

    fn lower_to(&mut self, max_rows: u32) -> u32 {
        *self = max_rows.min(*self);
        *self
    }
}

impl RowsField for Vec<Bytes> {
    fn rows(&self) -> u32 {
        u32::try_from(self.len()).unwrap_or(u32::MAX)
    }

    fn lower_to(&mut self, max_rows: u32) -> u32 {
        self.truncate(max_rows as usize);
        self.rows()
    }
}
