//! The parsers of files and of typed text, on arbitrary bytes and on what their writers produce.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| tikv_fuzz::parser::run(data));
