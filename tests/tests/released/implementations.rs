//! The conversions and auto traits that 0.1.3 has added. The test is that this file compiles.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::ops::{Range, RangeFrom, RangeInclusive, RangeTo, RangeToInclusive};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tikv::{Endpoints, Key, KeyRange, Value};

fn converts<Source, Target: From<Source>>() {}

/// Requires that the first type implements `From` for each of the others.
macro_rules! from {
    ($Target:ty: $($Source:ty),*) => {$(
        converts::<$Source, $Target>();
    )*};
}

#[test]
fn keys_and_values_convert_from_references_and_pointers() {
    macro_rules! check {
        ($Target:ty) => {
            from!($Target: &Bytes, &BytesMut, &&Bytes, &&$Target);
            from!($Target: &&str, &&String, &&[u8], &&[u8; 1], &&Vec<u8>);
            from!($Target: Box<str>, Box<[u8]>, Cow<'_, str>, Cow<'_, [u8]>);
            from!($Target: &Box<str>, &Box<[u8]>, &Cow<'_, str>, &Cow<'_, [u8]>);
            from!($Target: Arc<str>, Arc<[u8]>, Arc<String>, Arc<Vec<u8>>);
            from!($Target: &Arc<str>, &Arc<[u8]>, &Arc<String>, &Arc<Vec<u8>>);
        };
    }
    check!(Key);
    check!(Value);
}

#[test]
fn keys_convert_to_values_and_both_to_vectors() {
    from!(Value: Key, &Key);
    from!(Vec<u8>: Key, &Key, Value, &Value);
}

#[test]
fn ranges_may_be_borrowed() {
    from!(KeyRange: &KeyRange, &Range<&str>, &RangeInclusive<&str>);
    from!(KeyRange: &RangeFrom<&str>, &RangeTo<&str>, &RangeToInclusive<&str>);
}

#[test]
fn endpoints_convert_from_references_pointers_and_socket_addresses() {
    from!(Endpoints: &Endpoints, &Vec<String>, &[&str; 2], &&str);
    from!(Endpoints: Box<str>, Arc<str>, Cow<'_, str>, SocketAddr);
}

#[test]
fn streams_are_sync() {
    fn is_sync<T: Sync>() {}
    is_sync::<tikv::Scan>();
    is_sync::<tikv::transaction::ScanForUpdate>();
    is_sync::<tikv::pd::Watch<()>>();
    is_sync::<tikv::request::Replies<()>>();
}
