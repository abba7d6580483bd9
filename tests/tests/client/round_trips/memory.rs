//! Memory and requests that follow the size of the data.
