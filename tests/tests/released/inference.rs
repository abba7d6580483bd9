//! Released programs whose types the compiler infers only while a trait has one implementation.

use std::collections::{BTreeSet, HashSet};

/// `Borrow<[u8]>` would make these lookups ambiguous.
#[test]
fn the_key_of_a_lookup_is_inferred() {
    let native = HashSet::from([tikv::Key::from("k")]);
    assert!(native.contains(&"k".into()));
    let of_layer = BTreeSet::from([tikv_client::Key::from(vec![1])]);
    assert!(of_layer.contains(&vec![1].into()));
    assert_eq!(of_layer.range(..).count(), 1);
}

/// `AsRef<[u8]>` would make this call ambiguous.
#[test]
fn as_ref_of_a_key_of_the_layer_is_the_key() {
    let key = tikv_client::Key::from(vec![1]);
    assert_eq!(key.as_ref().to_encoded().len(), 9);
}

/// `From<&String>` would make this call ambiguous.
#[test]
fn the_borrowed_name_of_a_keyspace_is_inferred() {
    let name = String::from("shop");
    assert_eq!(tikv::Keyspace::from(name.as_ref()), "shop".into());
}
