//! Safe points. All but `rules` are PD's own tests, carried over from
//! `pkg/gc/gc_state_manager_test.go` and `tests/server/gc/gc_test.go`. They go through the
//! requests.

mod barriers;
mod helpers;
mod points;
mod rules;
mod services;
