//! Packs what is needed to cancel an action into the two numbers of a [`Ticket`].

use tikv_core::driver::{Instant, Ticket};

/// An action that was started. Ids and numbers of sleeps are counters, so they fit in 62 bits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Started {
    Sleep { number: u64, until: Instant },
    Call { id: u64 },
    Batched { pool: u64, request: u64 },
    Timestamp { stream: u64, request: u64 },
}

impl From<Started> for Ticket {
    fn from(started: Started) -> Self {
        match started {
            Started::Sleep { number, until } => Ticket(number << 2, until.as_nanos()),
            Started::Call { id } => Ticket(1, id),
            Started::Batched { pool, request } => Ticket(pool << 2 | 2, request),
            Started::Timestamp { stream, request } => Ticket(stream << 2 | 3, request),
        }
    }
}

/// The default ticket becomes sleep number 0, which does not exist.
impl From<Ticket> for Started {
    fn from(Ticket(owner, request): Ticket) -> Self {
        let (id, until) = (owner >> 2, Instant::from_nanos(request));
        match owner & 3 {
            0 => Started::Sleep { number: id, until },
            1 => Started::Call { id: request },
            2 => Started::Batched { pool: id, request },
            _ => Started::Timestamp {
                stream: id,
                request,
            },
        }
    }
}
