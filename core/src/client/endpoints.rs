//! Where a client begins to look for its cluster.

use crate::error::{Error, Result};
use crate::keyspace::Keyspace;

/// The members of PD to begin with, as `host:port` or URLs. One that answers is enough.
///
/// A URL can name the [keyspace](crate::ProtocolConfig::keyspace), too: `tikv://pd0:2379?keyspace=shop`
/// (client-go: `ParsePath`).
///
/// ```
/// # use tikv_core::Endpoints;
/// let one = Endpoints::from("127.0.0.1:2379");
/// let several = Endpoints::from("pd0:2379,pd1:2379");
/// assert_eq!(several, Endpoints::from(["pd0:2379", "pd1:2379"]));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    pub(super) urls: Vec<String>,
    pub(super) tls: bool,
}

impl Endpoints {
    /// Whether the driver encrypts connections. Applications do not call this: `Config::connect` of
    /// the driver's crate does.
    pub fn with_tls(mut self, tls: bool) -> Self {
        self.tls = tls;
        self
    }

    /// The addresses without their parameters, and the keyspace that these name.
    pub(super) fn parse(self) -> Result<(Vec<String>, Option<Keyspace>)> {
        let mut keyspace = None;
        let mut urls = Vec::with_capacity(self.urls.len());
        for url in self.urls {
            let (address, parameters) = url.split_once('?').unwrap_or((&url, ""));
            for parameter in parameters.split('&').filter(|it| !it.is_empty()) {
                let Some(("keyspace", name)) = parameter.split_once('=') else {
                    return Err(Error::invalid_argument(format!(
                        "PD endpoint {url:?} has the parameter {parameter:?}; only `keyspace=name` is known"
                    )));
                };
                keyspace = one_of(keyspace, Some(name.into()))?;
            }
            let address = match address.split_once("://") {
                Some((scheme, hosts)) if scheme.trim().eq_ignore_ascii_case("tikv") => hosts,
                _ => address,
            };
            urls.push(address.to_owned());
        }
        Ok((urls, keyspace))
    }
}

/// The keyspace that is given here or there, or in both places.
pub(super) fn one_of(a: Option<Keyspace>, b: Option<Keyspace>) -> Result<Option<Keyspace>> {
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

impl From<String> for Endpoints {
    fn from(list: String) -> Self {
        Endpoints::from(&*list)
    }
}

impl From<&String> for Endpoints {
    fn from(list: &String) -> Self {
        Endpoints::from(&**list)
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

    #[test]
    fn an_address_can_name_the_keyspace() {
        let parse = |pd: &str| Endpoints::from(pd).parse();
        let hosts = || vec!["pd0:2379".to_owned(), "pd1:2379".to_owned()];
        assert_eq!(parse("pd0:2379,pd1:2379"), Ok((hosts(), None)));
        let shop = Some(Keyspace::from("shop"));
        for pd in [
            "tikv://pd0:2379,pd1:2379?keyspace=shop",
            "TiKV://pd0:2379?keyspace=shop,tikv://pd1:2379?keyspace=shop",
            "pd0:2379,pd1:2379?keyspace=shop",
        ] {
            assert_eq!(parse(pd), Ok((hosts(), shop.clone())), "{pd}");
        }
        for (pd, problem) in [
            ("tikv://pd0:2379?disableGC=true", "disableGC=true"),
            ("tikv://pd0:2379?keyspace", "keyspace=name"),
            ("pd0:1?keyspace=a,pd1:1?keyspace=b", "a and b"),
        ] {
            let error = parse(pd).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
