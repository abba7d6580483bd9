//! The PD addresses with which a client connects. `syntax` parses them.

mod syntax;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

pub(super) use self::syntax::AddressList;
use crate::base::{Error, Keyspace, Result};

/// The addresses of the PD members that a client contacts first. One reachable member is enough.
/// (client-go: `ParsePath`)
///
/// Each is `host:port`, optionally after `tikv://`, `http://` or `https://`. An IPv6 address is in
/// brackets. Commas or spaces separate them, and empty entries are ignored. Parameters follow a
/// `?`, as in `tikv://pd0:2379,pd1:2379?keyspace=shop`:
///
/// - `keyspace` or `keyspaceName` names the [keyspace](crate::ProtocolConfig::keyspace). An empty
///   `keyspaceName` names none.
/// - `disableGC` is `true` or `false`, and has no effect: a client collects garbage only through
///   [`Gc`](crate::Gc).
///
/// With anything else, connecting fails with [`Error::InvalidArgument`], which names the wrong
/// part. Neither that error nor `Debug` shows a password or the value of an unknown parameter.
///
/// In place of a path, use a keyspace or a prefix in your keys. In place of `?ca=`, `cert=`, `key=`
/// or a password, use `Config::with_tls` and a client certificate; `https://` needs that call, too.
///
/// Addresses of different clusters are an [`Error::InvalidArgument`] that names both. Connecting
/// waits only briefly for an address that no member advertises, since it may be down. If another
/// cluster responds there later, within `pd.timeout`, the client's reads and writes fail instead.
///
/// The client then uses the URLs that the members advertise; one reachable URL of each is enough.
/// If no known member responds, it asks these addresses again, and accepts only members of the same
/// cluster.
///
/// ```
/// # use tikv_core::Endpoints;
/// let one = Endpoints::from("127.0.0.1:2379");
/// let several = Endpoints::from("pd0:2379,pd1:2379");
/// assert_eq!(several, Endpoints::from(["pd0:2379", "pd1:2379"]));
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Endpoints {
    pub(super) urls: Vec<String>,
    pub(super) tls: bool,
}

impl Endpoints {
    /// Sets whether the driver encrypts connections. Applications do not call this:
    /// `Config::connect` of the driver's crate does.
    pub fn with_tls(mut self, tls: bool) -> Self {
        self.tls = tls;
        self
    }

    /// Returns the addresses without their parameters, and the keyspace that these name.
    pub(super) fn parse(self) -> Result<AddressList> {
        let list = syntax::parse(&self.urls)?;
        // Plain text where encryption was requested would be worse than an error.
        let needs_tls = |address: &&String| !self.tls && address.starts_with(syntax::HTTPS);
        match list.addresses.iter().find(needs_tls) {
            Some(address) => Err(Error::invalid_argument(format!(
                "PD endpoint {address:?} asks for TLS: configure certificates (Config::with_tls)"
            ))),
            None => Ok(list),
        }
    }
}

impl fmt::Debug for Endpoints {
    /// Shows only what has been parsed, since the text may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Endpoints");
        match syntax::parse(&self.urls) {
            Ok(list) => fields
                .field("urls", &list.addresses)
                .field("keyspace", &list.keyspace),
            Err(error) => fields.field("error", &error.to_string()),
        };
        fields.field("tls", &self.tls).finish()
    }
}

/// Merges two optional keyspaces. Fails if they differ.
pub(super) fn merge_keyspaces(
    a: Option<Keyspace>,
    b: Option<Keyspace>,
) -> Result<Option<Keyspace>> {
    match (a, b) {
        (Some(a), Some(b)) if a != b => Err(Error::invalid_argument(format!(
            "two keyspaces are given, {a} and {b}"
        ))),
        (a, b) => Ok(a.or(b)),
    }
}

impl From<&str> for Endpoints {
    fn from(list: &str) -> Self {
        list.split(',').collect()
    }
}

macro_rules! from_texts {
    ($($Text:ty),*) => {$(
        impl From<$Text> for Endpoints {
            fn from(list: $Text) -> Self {
                Endpoints::from(&list[..])
            }
        }
    )*};
}

from_texts!(String, &String, &&str, Box<str>, Arc<str>, Cow<'_, str>);

impl From<core::net::SocketAddr> for Endpoints {
    fn from(address: core::net::SocketAddr) -> Self {
        address.to_string().into()
    }
}

impl<E: Into<String>> From<Vec<E>> for Endpoints {
    fn from(list: Vec<E>) -> Self {
        list.into_iter().collect()
    }
}

impl<E: Clone + Into<String>> From<&[E]> for Endpoints {
    fn from(list: &[E]) -> Self {
        list.iter().cloned().collect()
    }
}

impl<E: Clone + Into<String>> From<&Vec<E>> for Endpoints {
    fn from(list: &Vec<E>) -> Self {
        list.as_slice().into()
    }
}

impl<E: Clone + Into<String>, const N: usize> From<&[E; N]> for Endpoints {
    fn from(list: &[E; N]) -> Self {
        list.as_slice().into()
    }
}

impl From<&Endpoints> for Endpoints {
    fn from(same: &Endpoints) -> Self {
        same.clone()
    }
}

impl<E: Into<String>, const N: usize> From<[E; N]> for Endpoints {
    fn from(list: [E; N]) -> Self {
        list.into_iter().collect()
    }
}

impl<E: Into<String>> FromIterator<E> for Endpoints {
    fn from_iter<I: IntoIterator<Item = E>>(list: I) -> Self {
        Endpoints {
            urls: list.into_iter().map(Into::into).collect(),
            tls: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pd: &str) -> Result<(Vec<String>, Option<Keyspace>)> {
        let list = Endpoints::from(pd).parse()?;
        Ok((list.addresses, list.keyspace))
    }

    #[test]
    fn an_address_can_name_the_keyspace() {
        let hosts = || vec!["pd0:2379".to_owned(), "pd1:2379".to_owned()];
        assert_eq!(parse("pd0:2379,pd1:2379"), Ok((hosts(), None)));
        let shop = Some(Keyspace::from("shop"));
        for pd in [
            "tikv://pd0:2379,pd1:2379?keyspace=shop",
            "TiKV://pd0:2379?keyspace=shop,tikv://pd1:2379?keyspace=shop",
            "pd0:2379,pd1:2379?keyspace=shop",
            "tikv://pd0:2379, pd1:2379,?disableGC=true&keyspaceName=shop",
            "pd0:2379,pd1:2379/?keyspaceName=sh%6Fp&keyspace=shop ,",
        ] {
            assert_eq!(parse(pd), Ok((hosts(), shop.clone())), "{pd}");
        }
        let error = parse("pd0:1?keyspace=a,pd1:1?keyspace=b").unwrap_err();
        assert!(error.to_string().contains("a and b"), "{error}");
    }

    /// (client-go: TestParsePath) `disableGC` is accepted and has no effect.
    #[test]
    fn parse_path() {
        let [one, two] = ["node1:2379", "node2:2379"].map(str::to_owned);
        let both = vec![one.clone(), two];
        assert_eq!(parse("tikv://node1:2379,node2:2379"), Ok((both, None)));
        assert_eq!(parse("tikv://node1:2379"), Ok((vec![one.clone()], None)));
        assert_eq!(
            parse("tikv://node1:2379?disableGC=true&keyspaceName=DEFAULT"),
            Ok((vec![one], Some(Keyspace::from("DEFAULT"))))
        );
    }

    #[test]
    fn https_needs_tls() {
        let pd = Endpoints::from(["pd0:2379", "pd1:2379, HTTPS://pd2:2379"]);
        let error = pd.clone().parse().unwrap_err().to_string();
        assert!(error.contains("https://pd2:2379\" asks for TLS"), "{error}");
        let addresses = pd.with_tls(true).parse().unwrap().addresses;
        assert_eq!(addresses.len(), 3);
    }
}
