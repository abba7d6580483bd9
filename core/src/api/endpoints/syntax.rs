//! The syntax of a list of PD's addresses. Its table tests are the specification.
//! (client-go: `ParsePath`)
//!
//! Any part of a malformed address may be a password. So an error repeats only a well-formed host
//! and port, and a scheme, path or parameter name that is plain. It never repeats the value of a
//! parameter that it rejects.

use core::net::Ipv6Addr;

use super::merge_keyspaces;
use crate::base::{Error, Keyspace, Result};

pub(super) const HTTPS: &str = "https://";
const PORT_HINT: &str = "PD listens on port 2379 by default";
const QUERY_HINT: &str = "only `keyspace`, `keyspaceName` and `disableGC` are known";

/// A well-formed list of addresses.
#[derive(Debug, Default)]
pub(in crate::api) struct AddressList {
    /// Each is `host:port`, after `https://` if it requires TLS.
    pub(in crate::api) addresses: Vec<String>,
    pub(in crate::api) keyspace: Option<Keyspace>,
}

/// An entry without its parameters and its fragment.
struct Location<'a> {
    /// The address as in [`AddressList`], or the description of its problem.
    address: Result<String, String>,
    /// The path after the port, unless it is empty or has only slashes.
    path: Option<&'a str>,
}

/// Parses texts that each have any number of addresses.
pub(super) fn parse(texts: &[String]) -> Result<AddressList> {
    let text = texts.join(",");
    // Before the text is split, since a password can contain any separator.
    if let Some(at) = end_of_user(&text) {
        return Err(Error::invalid_argument(user_problem(&text[..at])));
    }

    let mut list = AddressList::default();
    let mut index = 0;
    // Editors on Windows put a byte order mark at the start of a file.
    for field in text.trim_start_matches('\u{feff}').split(',') {
        let entries = split_at_spaces(field);
        // A word beside an address may be a password.
        let may_name_host = entries.len() == 1;
        for entry in entries {
            add_entry(&mut list, index, entry, may_name_host)?;
            index += 1;
        }
    }
    Ok(list)
}

/// Adds the address and the keyspace of one entry. The error names all problems of the entry.
fn add_entry(list: &mut AddressList, index: usize, entry: &str, may_name_host: bool) -> Result<()> {
    let (entry, fragment) = split(entry, '#');
    let (text, query) = split(entry, '?');
    // An entry has no location if its parameters follow a trailing comma.
    let has_location = index == 0 || !text.is_empty();
    let location = has_location.then(|| parse_location(text.trim(), may_name_host));
    let path = location.as_ref().and_then(|location| location.path);
    let address = location.map(|location| location.address).transpose();
    let keyspaces = parse_parameters(query.unwrap_or_default());

    let problems = [
        address.as_ref().err().cloned(),
        path.map(path_problem),
        keyspaces.as_ref().err().cloned(),
        fragment.map(|_| "has a fragment; remove `#` and the text after it".to_owned()),
    ];
    let problems: Vec<String> = problems.into_iter().flatten().collect();
    if !problems.is_empty() {
        let name = match &address {
            Ok(Some(address)) => format!("{address:?}"),
            _ => format!("number {}", index + 1),
        };
        let problems = problems.join(". It also ");
        return Err(Error::invalid_argument(format!(
            "PD endpoint {name} {problems}"
        )));
    }

    list.addresses.extend(address.unwrap_or_default());
    for keyspace in keyspaces.unwrap_or_default() {
        list.keyspace = merge_keyspaces(list.keyspace.take(), Some(keyspace))?;
    }
    Ok(())
}

/// Splits at the first `separator`, if there is one.
fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

/// The position of the first `@` that is not in the path of a TLS file.
fn end_of_user(text: &str) -> Option<usize> {
    text.match_indices('@').map(|(at, _)| at).find(|&at| {
        let parameter = text[..at].rsplit_once(['?', '&']);
        let name = parameter.and_then(|(_, parameter)| parameter.split_once('='));
        !name.is_some_and(|(name, _)| is_about_tls(name))
    })
}

/// Splits a text without commas at the spaces that have a well-formed address on one side. Other
/// spaces, and those around the punctuation of an address, stay within an entry.
fn split_at_spaces(text: &str) -> Vec<&str> {
    let is_address = |text: &str| {
        let text = text.split(['?', '#']).next().unwrap_or_default();
        parse_location(text.trim(), false).address.is_ok()
    };
    let text = text.trim();
    let mut entries = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(char::is_whitespace) {
        let before = text[start..at].trim();
        let after = text[at..].trim_start();
        let word = after.split_whitespace().next().unwrap_or_default();
        let continues_parameter = before.ends_with(['?', '&', '=']) && !is_address(word);
        let is_at_punctuation =
            before.ends_with("://") || word.starts_with(['?', '&', '=', '#', '/']);
        let is_within = before.is_empty() || continues_parameter || is_at_punctuation;
        if !is_within && (is_address(before) || is_address(word)) {
            entries.push(before);
            start = at;
        }
    }
    let last = text[start..].trim();
    if !last.is_empty() {
        entries.push(last);
    }
    entries
}

/// Parses an entry without its parameters. With `may_name_host`, a problem may repeat the host.
fn parse_location(text: &str, may_name_host: bool) -> Location<'_> {
    match split_scheme(text) {
        Ok((scheme, rest)) => {
            let (authority, path) = split(rest, '/');
            let checked = check_authority(authority, may_name_host);
            Location {
                address: checked.map(|()| format!("{scheme}{authority}")),
                path: path.filter(|path| !path.trim_matches('/').is_empty()),
            }
        }
        Err(problem) => Location {
            address: Err(problem),
            path: None,
        },
    }
}

/// Splits a text after its scheme. The scheme is returned as [`HTTPS`], or else as an empty string.
fn split_scheme(text: &str) -> Result<(&'static str, &str), String> {
    let Some((scheme, rest)) = text.split_once("://") else {
        let (first, rest) = text.split_at(text.find([':', '/']).unwrap_or(text.len()));
        let is_scheme = ["tikv", "http", "https"].contains(&&*first.to_ascii_lowercase());
        // `tikv:2379` is a host and a port.
        let has_host = rest.starts_with("//") || rest.matches(':').count() > 1;
        return if is_scheme && has_host {
            Err(format!("lacks `://` after its scheme; write {first}://"))
        } else {
            Ok(("", text))
        };
    };
    let scheme = scheme.trim();
    let rest = rest.trim_start();
    match &*scheme.to_ascii_lowercase() {
        "tikv" if rest.contains("://") && !rest.to_ascii_lowercase().starts_with("tikv://") => {
            split_scheme(rest)
        }
        "tikv" | "http" | "https" if rest.contains("://") => {
            Err("has two schemes; separate addresses with commas".into())
        }
        "tikv" | "http" => Ok(("", rest)),
        "https" => Ok((HTTPS, rest)),
        _ => Err(match scheme.chars().find(|c| !is_plain(*c) && *c != '+') {
            Some(other) => character_problem(other),
            None => format!(
                "has the unknown scheme {scheme:?}; begin with tikv://, http://, https:// or the host"
            ),
        }),
    }
}

fn check_authority(authority: &str, may_name_host: bool) -> Result<(), String> {
    let is_ipv6 = |host: &str| {
        let (address, _zone) = split(host, '%');
        address.parse::<Ipv6Addr>().is_ok()
    };
    let is_allowed = |c: char| is_plain(c) || ":[]%".contains(c);
    if let Some(other) = authority.chars().find(|c| !is_allowed(*c)) {
        return Err(character_problem(other));
    }

    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port),
        _ => (authority, ""),
    };
    let inside = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let problem = if host.is_empty() {
        "has no host; write host:port, as in 127.0.0.1:2379".into()
    } else if is_ipv6(authority) || is_ipv6(host) {
        "is an IPv6 address without brackets; write [address]:port, as in [::1]:2379".into()
    } else if host.contains(['[', ']']) && !inside.is_some_and(is_ipv6) {
        "has brackets around something other than an IPv6 address; write host:port,host:port".into()
    } else if inside.is_none() && host.contains(':') {
        "has more than one colon; write host:port,host:port".into()
    } else if inside.is_none() && host.contains('%') {
        character_problem('%')
    } else if port.is_empty() && !may_name_host {
        format!("is not host:port: it has no port; {PORT_HINT}")
    } else if port.is_empty() {
        format!("is not host:port: {host:?} has no port; {PORT_HINT}")
    } else if !matches!(port.parse::<u16>(), Ok(1..)) {
        format!("is not host:port: its port is not a number from 1 to 65535; {PORT_HINT}")
    } else {
        return Ok(());
    };
    Err(problem)
}

/// The error message for an `@` that follows the text `before`.
fn user_problem(before: &str) -> String {
    if before.contains('?') {
        format!(
            "a PD endpoint has `@` in a parameter, or after a password; remove it: {QUERY_HINT}"
        )
    } else {
        "a PD endpoint has a user name or password before `@`; remove them, since PD identifies \
         clients by TLS certificates (Config::with_tls)"
            .into()
    }
}

fn character_problem(character: char) -> String {
    let next_step = match character {
        '"' | '\'' | '`' | '“' | '”' | '‘' | '’' => "remove the quotes",
        '$' | '{' | '%' => "check that variables in it are expanded",
        '&' | '=' => "put parameters after `?`, as in host:port?keyspace=name",
        _ => "write host:port, and separate addresses with commas",
    };
    format!("has the character {character:?}; {next_step}")
}

fn path_problem(path: &str) -> String {
    let path = if path.chars().all(|c| is_plain(c) || c == '/') {
        format!("the path \"/{path}\"")
    } else {
        "a path".into()
    };
    format!(
        "has {path} after the port; remove it, and separate applications with `?keyspace=name` or with key prefixes"
    )
}

/// Checks all parameters of an entry, and returns the keyspaces that they name.
fn parse_parameters(query: &str) -> Result<Vec<Keyspace>, String> {
    let mut keyspaces = Vec::new();
    for parameter in query.split('&').filter(|it| !it.trim().is_empty()) {
        let (name, raw_value) = split(parameter, '=');
        let name = name.trim();
        let value = raw_value.unwrap_or_default().trim();
        match name {
            // For client-go, this means no keyspace.
            "keyspaceName" if value.is_empty() => {}
            "keyspace" | "keyspaceName" => {
                let Some(keyspace) = decode(value).filter(|it| is_keyspace_name(it)) else {
                    return Err(format!(
                        "has no valid name after `{name}`; write `{name}=name`, and separate parameters with `&`"
                    ));
                };
                keyspaces.push(Keyspace::from(&*keyspace));
            }
            // A client never starts GC by itself, so both values are honoured.
            "disableGC" => {
                let value = decode(value).map(|value| value.to_ascii_lowercase());
                if !matches!(value.as_deref(), Some("true" | "false" | "")) {
                    return Err("has an invalid value of `disableGC`; write true or false".into());
                }
            }
            _ if raw_value.is_none() || name.is_empty() || !name.chars().all(is_plain) => {
                return Err(format!(
                    "has a parameter that is not name=value; {QUERY_HINT}"
                ));
            }
            _ if is_about_tls(name) => {
                return Err(format!(
                    "has the parameter `{name}`; remove it, and configure TLS with Config::with_tls"
                ));
            }
            _ => {
                return Err(format!("has the unknown parameter `{name}`; {QUERY_HINT}"));
            }
        }
    }
    Ok(keyspaces)
}

/// Whether `name` may be sent to PD as the name of a keyspace. PD decides which names exist. This
/// only rejects a name that has a second parameter in it, whose value PD's error would repeat.
fn is_keyspace_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || "=;?/".contains(c))
}

/// Whether a parameter is named like a TLS option. `key` and `client-key` are; `api_key` is not.
fn is_about_tls(name: &str) -> bool {
    const SUBJECTS: [&str; 5] = ["ca", "cacert", "cert", "key", "cn"];
    const QUALIFIERS: [&str; 11] = [
        "allowed", "client", "cluster", "file", "path", "private", "root", "security", "ssl",
        "tls", "verify",
    ];
    let name = name.to_ascii_lowercase();
    let words = || name.split(['-', '_', '.']);
    let is_tls_word = |word| SUBJECTS.contains(&word) || QUALIFIERS.contains(&word);
    let has_tls_prefix = name.starts_with("tls") || name.starts_with("ssl");
    let has_subject = words().any(|word| SUBJECTS.contains(&word));
    has_tls_prefix || (has_subject && words().all(is_tls_word))
}

fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-._~".contains(character)
}

/// Decodes the `%NN` in the value of a parameter. `None` if one is malformed.
fn decode(value: &str) -> Option<String> {
    let mut parts = value.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        // `from_str_radix` would accept a leading `+`.
        if !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        bytes.push(u8::from_str_radix(hex, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<AddressList> {
        super::parse(&[text.to_owned()])
    }

    #[test]
    fn schemes_separators_and_whitespace_are_normalized() {
        for (text, addresses) in [
            ("", ""),
            (" , ", ""),
            ("a:1,b:2,", "a:1 b:2"),
            (" a:1 ,, b:2 \r\n", "a:1 b:2"),
            ("\u{feff}a:1,\u{a0}b:2", "a:1 b:2"),
            ("a:1 b:2\nhttp://c:3", "a:1 b:2 c:3"),
            ("TiKV://a:1,b:2/", "a:1 b:2"),
            ("tikv:// a:1", "a:1"),
            ("tikv://http://a:1,http://b:2//", "a:1 b:2"),
            ("HTTPS://a:1,tikv://https://b:2", "https://a:1 https://b:2"),
            ("tikv:2379,http:80", "tikv:2379 http:80"),
            ("pd_0.pd-peer.svc.:2379", "pd_0.pd-peer.svc.:2379"),
            ("[::1]:1,[fe80::1%2]:2", "[::1]:1 [fe80::1%2]:2"),
            ("a:1/?", "a:1"),
            ("a:1?disableGC=true b:2?disableGC = true c:3", "a:1 b:2 c:3"),
            ("a:1 ?disableGC=True&&keyspaceName=", "a:1"),
            ("a:1?disableGC=false&disableGC=&disableGC", "a:1"),
        ] {
            let list = parse(text).expect(text);
            assert_eq!(list.addresses.join(" "), addresses, "{text}");
            assert_eq!(list.keyspace, None, "{text}");
        }
    }

    #[test]
    fn a_space_separates_addresses_as_a_comma_does() {
        for text in [
            "a:1?keyspace=x b:2",
            "a:1 b:2?keyspace=x",
            "a:1 ?keyspace= x\nb:2",
        ] {
            let list = parse(text).expect(text);
            assert_eq!(list.addresses, ["a:1", "b:2"], "{text}");
            assert_eq!(list.keyspace, Some("x".into()), "{text}");
        }
    }

    #[test]
    fn an_error_names_the_wrong_part_and_no_secret() {
        for (text, part) in [
            ("ann@a:1", "user name or password"),
            ("tikv://ann:secret@a:1", "user name or password"),
            ("ann:secret,secret@a:1", "user name or password"),
            ("secret:1/secret?secret=#secret@a:1", "password"),
            ("ann:secret", "port is not a number"),
            ("ann:secret:a:1", "more than one colon"),
            ("a", "\"a\" has no port; PD listens on port 2379"),
            ("a:1,http://b:", "number 2 is not host:port: \"b\" has no"),
            ("[::1]", "\"[::1]\" has no port"),
            ("a:0", "from 1 to 65535"),
            ("a:65536", "from 1 to 65535"),
            (":2379", "no host"),
            ("tikv://", "no host"),
            ("?keyspace=shop", "no host"),
            ("::1", "without brackets"),
            ("fe80::1:2379", "without brackets"),
            ("1:2:3:4:5:6:7:8:2379", "without brackets"),
            ("[::1:2379", "brackets"),
            ("[a:1,b:2]", "brackets"),
            ("grpc://a:1", "unknown scheme \"grpc\""),
            ("tikv:a:1", "write tikv://"),
            ("http:/a:1", "write http://"),
            ("https//a:1", "write https://"),
            ("http://a:1;http://b:2", "with commas"),
            ("http://https://a:1", "two schemes"),
            ("a:1;b:2", "';'; write host:port, and separate"),
            ("a:1，b:2", "'，'"),
            ("a：1", "'：'"),
            ("a 2379", "' '"),
            ("a:1 secret", "number 2 is not host:port: it has no port"),
            ("secret b:2", "number 1 is not host:port: it has no port"),
            ("a:1?keyspace=x secret", "number 2 is not host:port"),
            ("a:1 b:0", "number 2 is not host:port: its port"),
            ("a:1 b:2/vol", "\"b:2\" has the path"),
            ("a:1 b:2?token=secret", "\"b:2\" has the unknown parameter"),
            ("a:1?api_key=secret", "unknown parameter `api_key`"),
            ("a:1?access-key=secret", "unknown parameter `access-key`"),
            ("a:1?api_key=a@secret", "`@` in a parameter"),
            ("a:1?keyspace=a@secret", "`@` in a parameter"),
            ("a:1?client_key_file=secret", "configure TLS"),
            ("\"a:1\"", "remove the quotes"),
            ("'tikv://a:1'", "remove the quotes"),
            ("${PD}:2379", "variables"),
            ("%PD%:2379", "variables"),
            ("a:1&password=secret", "after `?`"),
            ("a:1/vol", "\"a:1\" has the path \"/vol\" after the port"),
            ("a:1/vol&password=secret", "has a path"),
            (
                "a:1/vol?ca=secret",
                "key prefixes. It also has the parameter",
            ),
            ("a:1?cert=secret", "`cert`; remove it, and configure TLS"),
            ("a:1?key=keys/ann@secret.pem", "configure TLS"),
            ("a:1?verify-cn=secret", "configure TLS"),
            ("a:1?sslmode=secret", "configure TLS"),
            ("a:1?password=secret,secret", "unknown parameter `password`"),
            ("a:1?keyspacename=secret", "`keyspaceName`"),
            ("a:1?secret", "not name=value"),
            ("a:1?token:secret==", "not name=value"),
            ("a:1?disableGC=secret", "true or false"),
            ("a:1?keyspace", "keyspace=name"),
            ("a:1?keyspace=", "keyspace=name"),
            ("a:1?keyspaceName=%secret", "keyspaceName=name"),
            ("a:1?keyspace=shop;password=secret", "with `&`"),
            ("a:1?keyspace=shop?password=secret", "with `&`"),
            ("a:1?keyspace=a&keyspaceName=b", "a and b"),
            ("a:1#secret", "fragment"),
            ("a:1?keyspace=shop#secret", "fragment"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
            assert!(!error.contains("secret"), "{text}: {error}");
        }
    }

    /// Enumerates short texts of the characters that have a meaning.
    #[test]
    fn an_accepted_address_is_a_host_and_a_port() {
        let parts = [
            "", "a", ":", "1", "/", "?", ",", " ", "[", "]", "%", "é", "tikv://",
        ];
        for mut number in 0..parts.len().pow(4) {
            let mut text = String::new();
            for _ in 0..4 {
                text += parts[number % parts.len()];
                number /= parts.len();
            }
            for address in parse(&text).unwrap_or_default().addresses {
                let (host, port) = address.split_once(':').expect(&text);
                assert!(!host.is_empty() && host.chars().all(is_plain), "{text}");
                assert!(port.parse::<u16>().is_ok(), "{text}");
            }
        }
    }
}
