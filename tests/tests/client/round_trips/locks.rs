//! Round trips of pessimistic locks.
