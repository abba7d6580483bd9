//! Calls of an application, with the responses that the input chooses: those of an honest cluster,
//! none, an error, or nonsense.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| tikv_fuzz::application::run(data));
