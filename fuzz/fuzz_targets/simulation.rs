//! A whole simulation: calls, faults and the order of deliveries, with the simulator's checks.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(
    // libFuzzer's hook would abort at a panic, before the simulator can report it with its run.
    init: drop(std::panic::take_hook()),
    |data: &[u8]| tikv_fuzz::simulation::run(data)
);
