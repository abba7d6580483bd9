//! Round trips of a new client, and of timestamps.
