//! The loads, or *cells*. The name of a cell is also its definition.
//!
//! A name has groups of callers, joined by `+`, and then their [`Keys`](super::load::Keys). A group
//! begins with the [`Kind`](super::load::Kind) of its calls:
//!
//! | then | meaning |
//! |---|---|
//! | `4x16` | four clients with 16 callers each, who make one call after the other |
//! | `=4x1` | the same, on the clients of the first group |
//! | `4@250` | 250 calls a second from four clients together, with a timeout of 500 ms |
//! | `4*50` | four clients with 50 callers each, who make one call |
//! | `w50` | 50 ms of work between the reads and the writes |
//! | `p20` | a random time between calls, 20 ms on average |
//! | `t200` | a timeout of 200 ms |

pub(super) const CELLS: &[&str] = &[
    // One kind of call.
    "update 1x64: one",
    "update 4x16: one",
    "update 64x1: one",
    "update 2x1: one",
    "update 1x64: ten",
    "update 4x16: ten",
    "update 64x1: ten",
    "update 4x16: zipf",
    "transact 1x64: one",
    "transact 4x16: one",
    "transact 64x1: one",
    "transact 4x16: zipf",
    "transact 1x64: pairs",
    "transact 4x16: pairs",
    "transact 64x1: pairs",
    "transact 1x64: near pairs",
    "transact 4x16: near pairs",
    "transact 64x1: near pairs",
    "put 1x64: one",
    "put 4x16: one",
    "put 64x1: one",
    "put 4x16: zipf",
    "put 1x64: pairs",
    "put 4x16: pairs",
    "put 64x1: pairs",
    "put 1x64: near pairs",
    "put 4x16: near pairs",
    "own 4x4: one",
    "own 4x4: pairs",
    "pessimistic 4x16: one",
    "pessimistic 4x16: pairs",
    // A program's own retry loop beside the client's.
    "update 1x16 + own 1x1: one",
    "update 4x16 + own 1x1: one",
    "update 64x1 + own 1x1: one",
    "transact 3x4 + own 1x4: one",
    "transact 3x4 + ownslow 1x4: one",
    "transact 10x1 w20 + own 1x1 w20: one",
    "transact 3x4 + own 1x4: pairs",
    "pessimistic 3x4 + own 1x4: pairs",
    "transact 4x2 p100 + own 1x2 p100: one",
    // Different kinds of calls on one key.
    "put 1x16 + update =1x1: one",
    "put 1x16 + update 1x1: one",
    "put 4x16 + update 1x1: one",
    "update 4x16 + put 1x1: one",
    "update 4x8 + put =4x8: one",
    "pessimistic 4x8 + update 1x16: one",
    "transact 1x32 w50 + put 1x1 p100 t1000: one",
    "update 4x16 + get =4x1 + keep =4x1: one",
    "put 4x16 + get =4x1: one",
    "put 64x1 + get 4x1: one",
    "put 4x16 + transact 1x1 w50 p500: one",
    // Many keys, of which most are quiet.
    "transact 4x16 + update 1x4 p20: near star",
    "transact 64x1 + update 1x4 p20: near star",
    "transact 4x8: near five",
    // Short timeouts.
    "update 4x16 + put =1x1 p50 t200 + update 1x1 p50 t200: one",
    "update 4x16 t800: one",
    // Overload: about twice the calls that the key can take.
    "update 1@250: one",
    "update 4@250: one",
    "update 64@250: one",
    "transact 4@250: one",
    "transact 4@35 w50: one",
    "transact 64@35 w50: one",
    "pessimistic 4@250: one",
    "pessimistic 4@35 w50: one",
    "pessimistic 64@35 w50: one",
    "put 1@500: one",
    "put 4@500: one",
    "put 64@500: one",
    // Slow closures.
    "update 1x8 p20 + transact =1x1 w450 t2000: one",
    "update 1x4 + transact =1x1 w50 t200: one",
    "update 1x1 p200 + transact =1x1 w1500: one",
    "stuck 1x50 + put =1x1 p100 + update =1x1 p100: one",
    // Serializable transactions that all read one range.
    #[cfg(not(without_serializable))]
    "book 1*200: one",
    #[cfg(not(without_serializable))]
    "book 4*50: one",
    #[cfg(not(without_serializable))]
    "book 50*4: one",
    #[cfg(not(without_serializable))]
    "bookkey 4*50: one",
];
