//! Round trips of scans.
