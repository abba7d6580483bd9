//! A whole simulation: calls, faults and the order of deliveries, with the simulator's checks.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(
    init: {
        // libFuzzer's hook would abort at a panic, before the simulator can report it with its run.
        drop(std::panic::take_hook());
        tikv_fuzz::simulation::init();
    },
    |data: &[u8]| tikv_fuzz::simulation::run(data)
);
