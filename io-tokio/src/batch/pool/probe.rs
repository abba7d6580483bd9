//! Finds a BatchCommands stream that is dead on a live connection. An HTTP/2 ping covers one hop
//! only: a proxy responds to it even if it has lost its connection to the store.
//!
//! So a silent stream gets an empty request. Timeouts of requests can't tell a dead stream from a
//! slow store, and a health check would take another connection.

use std::sync::atomic::{AtomicBool, Ordering};

use tikv_core::batch_commands::frame::RequestFrame;
use tikv_core::batch_commands::mux::Link;
use tikv_core::driver::Instant;
use tikv_core::plant;

use super::Pool;
use crate::runtime::writer::Writer;

/// An empty request that the writer of a stream sends on demand.
#[derive(Debug, Default)]
pub(super) struct StreamProbe {
    is_due: AtomicBool,
}

/// The last probe of a stream.
#[derive(Clone, Copy)]
struct SentProbe {
    /// The start of the silence that caused the probe.
    silent_since: Instant,
    expires: Instant,
}

impl StreamProbe {
    /// The frame of the probe, once for each time that it is due.
    pub(super) fn take(&self) -> Option<RequestFrame> {
        let is_due = self.is_due.swap(false, Ordering::AcqRel);
        is_due.then(RequestFrame::probe)
    }

    /// Sends a probe whenever the stream has been silent for the keepalive interval. Returns if
    /// a probe gets no response.
    ///
    /// The probe may wait behind a slow upload or download. So the probe expires after the
    /// keepalive timeout, or at the last deadline of the earlier requests, whichever is later.
    pub(super) async fn watch(&self, pool: &Pool, link: Link, writer: &Writer) {
        plant!(SilentStreamKept => std::future::pending().await);
        let config = pool.dialer.config();
        let clock = pool.clock;
        let interval = config.keepalive_interval;
        let mut last_probe: Option<SentProbe> = None;
        loop {
            let now = clock.now();
            let silence = pool.silence(link);
            let wake_at = match (silence, last_probe) {
                (None, _) => now + interval,
                (Some(silence), Some(probe)) if probe.silent_since == silence.since => {
                    if probe.expires <= now {
                        return;
                    }
                    (now + interval).min(probe.expires)
                }
                (Some(silence), _) if now < silence.since + interval => silence.since + interval,
                (Some(silence), _) => {
                    let expires = silence.last_deadline.max(now + config.keepalive_timeout);
                    last_probe = Some(SentProbe {
                        silent_since: silence.since,
                        expires,
                    });
                    self.is_due.store(true, Ordering::Release);
                    writer.wake();
                    continue;
                }
            };
            tokio::time::sleep_until(clock.to_tokio(wake_at)).await;
        }
    }
}
