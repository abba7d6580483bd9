//! The deadline, the retry timeout and the options of a call.

mod composite_deadlines;
mod deadlines;
mod retry_timeout;
mod write_options;
