//! Addresses of servers, and the map from advertised addresses to reachable ones.

use std::collections::BTreeMap;
use std::fmt;

use http::Uri;
use http::uri::Authority;

/// A host in lower case, with brackets if it is an IPv6 address, and maybe a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    host: String,
    port: Option<u16>,
}

impl Address {
    /// Reads `host`, `host:port` or a URL, whose scheme and path are ignored.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
        let rest = rest.split('/').next().unwrap_or_default();
        if rest.contains('@') {
            return Err("an address must not contain a user name or a password".into());
        }

        let invalid = || format!("{text:?} is not an address; write host:port");
        let authority: Authority = rest.parse().map_err(|_| invalid())?;
        let host = authority.host();
        let port = authority.port_u16();
        // A host of digits is a port without its host. An empty host also matches.
        let lacks_host = host.bytes().all(|byte| byte.is_ascii_digit());
        // `Authority` accepts any text as a port.
        let has_invalid_port = port.is_none() && host != rest;
        if lacks_host || host.contains('*') || has_invalid_port {
            return Err(invalid());
        }

        // `Authority` cuts a host at the first colon, or after its brackets, whatever follows.
        let host = match rest.rsplit_once(':') {
            Some((before_port, _)) if port.is_some() => before_port,
            _ => host,
        };
        let host = host.to_ascii_lowercase();
        Ok(Address { host, port })
    }

    /// The same address, with the default port of HTTP or HTTPS if it has none.
    pub(crate) fn with_default_port(mut self, is_tls: bool) -> Self {
        self.port.get_or_insert(if is_tls { 443 } else { 80 });
        self
    }

    /// The host as a certificate names it.
    pub(crate) fn host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    pub(crate) fn uri(&self, is_tls: bool) -> Result<Uri, String> {
        let scheme = if is_tls { "https" } else { "http" };
        let uri = format!("{scheme}://{self}").parse();
        uri.map_err(|error| format!("{self} is not an address: {error}"))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

/// The parsed form of [`GrpcConfig::address_map`](crate::config::GrpcConfig::address_map).
#[derive(Debug)]
pub(crate) struct AddressMap(BTreeMap<Address, Address>);

impl AddressMap {
    pub(crate) fn parse(entries: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut map = BTreeMap::new();
        for (from, to) in entries {
            let from = Address::parse(from)?;
            let to = Address::parse(to)?;
            let previous = map.insert(from.clone(), to.clone());
            if let Some(other) = previous
                && other != to
            {
                return Err(format!("{from} is mapped to both {other} and {to}"));
            }
        }
        Ok(AddressMap(map))
    }

    /// The replacement of an address, if it has one.
    pub(crate) fn get(&self, address: &Address) -> Option<Address> {
        let any_port = Address {
            port: None,
            ..address.clone()
        };
        let to = self.0.get(address).or_else(|| self.0.get(&any_port))?;
        Some(Address {
            host: to.host.clone(),
            port: to.port.or(address.port),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(entries: &[(&str, &str)]) -> Result<AddressMap, String> {
        let entries = entries.iter().map(|&(from, to)| (from.into(), to.into()));
        AddressMap::parse(&entries.collect())
    }

    #[test]
    fn the_most_specific_entry_applies() {
        let map = map(&[
            (" http://PD0:2379/ ", "127.0.0.1:12379"),
            ("pd0", "localhost"),
            ("[fd00::1]:20160", "[::1]"),
            ("localhost", "elsewhere"),
        ]);
        for (address, expected) in [
            ("https://pd0:2379", Some("127.0.0.1:12379")),
            ("pd0:2380", Some("localhost:2380")),
            ("[fd00::1]:20160", Some("[::1]:20160")),
            ("[fd00::1]:20161", None),
            ("pd1:2379", None),
        ] {
            let to = map.as_ref().unwrap().get(&Address::parse(address).unwrap());
            assert_eq!(to.map(|to| to.to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn no_part_of_a_host_is_dropped() {
        for text in ["a:1", "[::1]", "[::1]:1", "a[::1]:1", "[::1]a:1"] {
            assert_eq!(Address::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_entries_are_named() {
        for (entries, part) in [
            (&[("pd0:port", "a")][..], "\"pd0:port\" is not an address"),
            (&[("pd0", "a:65536")], "\"a:65536\""),
            (&[("pd0", ":2379")], "\":2379\""),
            (&[("pd0:2379", "12379")], "\"12379\""),
            (&[("*", "a")], "\"*\""),
            (&[("pd0", "")], "\"\""),
            (&[("pd0", "a:1,b:2")], "\"a:1,b:2\""),
            (&[("pd0", "ann:hunter2@a:1")], "password"),
            (&[("pd0", "a"), ("PD0", "b")], "both"),
        ] {
            let error = map(entries).unwrap_err();
            assert!(
                error.contains(part) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
