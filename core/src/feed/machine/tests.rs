//! Tables of rows, errors and timeouts, and the recorded exchanges of a real store.
