//! Keys, values and pairs, and their conversions from and to the native ones.

use std::fmt;
use std::ops::Deref;

/// A value. It may be empty.
pub type Value = Vec<u8>;

/// A key: any bytes, in lexicographic order.
///
/// It dereferences to `[u8]`. Pass `&*key` where a function takes `impl AsRef<[u8]>`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(crate) Vec<u8>);

impl Key {
    /// The smallest key. As the end of a range it means "no end".
    pub const EMPTY: Self = Key(Vec::new());

    /// Returns whether the key has no bytes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the key in TiKV's memcomparable encoding.
    #[must_use]
    pub fn to_encoded(&self) -> Key {
        Key(tikv::codec::encode(&self.0).into())
    }
}

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        Key(bytes)
    }
}

impl From<String> for Key {
    fn from(text: String) -> Self {
        Key(text.into())
    }
}

impl From<Key> for Vec<u8> {
    fn from(Key(bytes): Key) -> Self {
        bytes
    }
}

impl<'a> From<&'a Key> for &'a [u8] {
    fn from(Key(bytes): &'a Key) -> Self {
        bytes
    }
}

impl From<Key> for tikv::Key {
    fn from(Key(bytes): Key) -> Self {
        bytes.into()
    }
}

// `AsRef<[u8]>` and `Borrow<[u8]>` would break the type inference of released programs.
impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<Key> for Key {
    fn as_ref(&self) -> &Key {
        self
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", hex(&self.0))
    }
}

/// A key and its value.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct KvPair(pub Key, pub Value);

impl KvPair {
    /// Pairs a key with its value.
    pub fn new(key: impl Into<Key>, value: impl Into<Value>) -> Self {
        Self(key.into(), value.into())
    }

    /// Returns the key.
    pub fn key(&self) -> &Key {
        &self.0
    }

    /// Returns the value.
    pub fn value(&self) -> &Value {
        &self.1
    }

    /// Returns the key, to change it.
    pub fn key_mut(&mut self) -> &mut Key {
        &mut self.0
    }

    /// Returns the value, to change it.
    pub fn value_mut(&mut self) -> &mut Value {
        &mut self.1
    }

    /// Takes the key.
    pub fn into_key(self) -> Key {
        self.0
    }

    /// Takes the value.
    pub fn into_value(self) -> Value {
        self.1
    }

    /// Replaces the key.
    pub fn set_key(&mut self, key: impl Into<Key>) {
        *self.key_mut() = key.into();
    }

    /// Replaces the value.
    pub fn set_value(&mut self, value: impl Into<Value>) {
        *self.value_mut() = value.into();
    }
}

impl<K: Into<Key>, V: Into<Value>> From<(K, V)> for KvPair {
    fn from((key, value): (K, V)) -> Self {
        Self::new(key, value)
    }
}

impl From<KvPair> for (Key, Value) {
    fn from(KvPair(key, value): KvPair) -> Self {
        (key, value)
    }
}

impl From<KvPair> for Key {
    fn from(pair: KvPair) -> Self {
        pair.into_key()
    }
}

impl AsRef<Key> for KvPair {
    fn as_ref(&self) -> &Key {
        self.key()
    }
}

impl AsRef<Value> for KvPair {
    fn as_ref(&self) -> &Value {
        self.value()
    }
}

impl fmt::Debug for KvPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = str::from_utf8(&self.1).map_or_else(|_| hex(&self.1), |it| format!("{it:?}"));
        write!(f, "KvPair({}, {value})", hex(&self.0.0))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

pub(crate) fn native_key(key: impl Into<Key>) -> tikv::Key {
    Key::into(key.into())
}

/// Converts the keys of a batch. They are sorted, since `tikv-client` returns pairs in key order.
pub(crate) fn native_keys(keys: impl IntoIterator<Item = impl Into<Key>>) -> Vec<tikv::Key> {
    let mut keys: Vec<_> = keys.into_iter().map(native_key).collect();
    keys.sort_unstable();
    keys
}

/// Copies a value. Taking over its buffer would keep the capacity of a whole response.
pub(crate) fn owned(value: Option<impl AsRef<[u8]>>) -> Option<Value> {
    value.map(|value| value.as_ref().to_vec())
}

pub(crate) fn pair(key: &[u8], value: &[u8]) -> KvPair {
    KvPair(Key(key.to_vec()), value.to_vec())
}

/// Pairs the keys of a batch read with its results, without the keys that have no value.
pub(crate) fn found(keys: &[tikv::Key], values: Vec<Option<impl AsRef<[u8]>>>) -> Vec<KvPair> {
    let mut pairs = Vec::with_capacity(keys.len());
    let results = keys.iter().zip(values);
    pairs.extend(results.filter_map(|(key, value)| Some(pair(key, value?.as_ref()))));
    pairs
}
