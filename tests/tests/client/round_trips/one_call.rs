//! Round trips of reads and writes in one call.
