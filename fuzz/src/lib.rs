//! What the fuzz targets do with their input. A target itself is one line; the code stands here so
//! that it is compiled, checked and read like any other.
//!
//! | module | holds |
//! |---|---|
//! | [`codec`] | laws of the key encoding, of ranges, and of the catalogue of requests |
//! | [`frame`] | laws of the frames of the BatchCommands stream |
//! | [`application`] | calls of an application over a [`world`] in which anything is answered |
//! | [`world`] | a driver in virtual time |
//! | [`faulty_server`] | a simulated cluster whose responses the script changes |
//! | [`script`] | the input, taken byte by byte |
//!
//! A law that does not hold is a panic; so is an operation that never ends.
//!
//! The corpus of each target is in `fuzz/corpus`. Its archive is reduced with libFuzzer's
//! `-set_cover_merge=1 -use_counters=0`.

#![forbid(unsafe_code)]

pub mod application;
pub mod codec;
pub mod faulty_server;
pub mod frame;
pub mod script;
pub mod world;
