//! Packs what is needed to cancel an action into the two numbers of a [`Ticket`].

use tikv_core::driver::{Instant, Ticket};

/// The low bits of a ticket's first number hold one of the following kinds.
const KIND_BITS: u32 = 2;
const KIND_MASK: u64 = (1 << KIND_BITS) - 1;
const SLEEP: u64 = 0;
const CALL: u64 = 1;
const BATCHED: u64 = 2;
const TIMESTAMP: u64 = 3;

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
            Started::Sleep { number, until } => {
                Ticket(number << KIND_BITS | SLEEP, until.as_nanos())
            }
            Started::Call { id } => Ticket(CALL, id),
            Started::Batched { pool, request } => Ticket(pool << KIND_BITS | BATCHED, request),
            Started::Timestamp { stream, request } => {
                Ticket(stream << KIND_BITS | TIMESTAMP, request)
            }
        }
    }
}

/// The default ticket becomes sleep number 0, which does not exist.
impl From<Ticket> for Started {
    fn from(Ticket(owner, request): Ticket) -> Self {
        let id = owner >> KIND_BITS;
        let until = Instant::from_nanos(request);
        match owner & KIND_MASK {
            SLEEP => Started::Sleep { number: id, until },
            CALL => Started::Call { id: request },
            BATCHED => Started::Batched { pool: id, request },
            _ => Started::Timestamp {
                stream: id,
                request,
            },
        }
    }
}
