//! Laws of the settings of a connection: PD's endpoints, the addresses of servers, and PEM files.

use std::collections::BTreeSet;

use tikv_core::driver::{Action, Stepper};
use tikv_core::{Endpoints, ErrorKind, ProtocolConfig, RawClient, Result};
use tikv_tls::pem::{self, IdentityProblem, Peer};

use crate::address::Address;

const PASSWORD: &str = "wq7zjx4v";

/// The addresses that a client contacts give the same addresses again, and no message repeats a
/// password.
pub(super) fn endpoints(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match contacted(&text) {
        Ok(addresses) => {
            let written = Vec::from_iter(addresses.clone()).join(",");
            assert_eq!(contacted(&written), Ok(addresses), "{written}");
        }
        Err(error) => assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}"),
    }
    if !text.to_lowercase().contains(PASSWORD) {
        let (before, after) = text.split_once('|').unwrap_or(("user", &text));
        let text = format!("{before}:{PASSWORD}@{after}");
        let shown = format!("{:?} {:?}", contacted(&text), Endpoints::from(&*text));
        assert!(!shown.contains(PASSWORD), "{shown}");
    }
}

/// The addresses to which a client with these endpoints sends its first requests.
fn contacted(text: &str) -> Result<BTreeSet<String>> {
    let (mut stepper, mut addresses) = (Stepper::new(7), BTreeSet::new());
    let endpoints = Endpoints::from(text).with_tls(true);
    let config = ProtocolConfig::default();
    stepper.start(RawClient::connect_on(stepper.driver(), endpoints, config));
    while let Some((_, action)) = stepper.poll_action() {
        if let Action::Send(rpc) = action {
            addresses.insert(rpc.to.address().to_string());
        }
    }
    match stepper.poll_result() {
        Some((_, connected)) => Err(connected.expect_err("no server has responded")),
        None => Ok(addresses),
    }
}

/// An address is read as it is printed, and makes a URI.
pub(super) fn address(data: &[u8]) {
    let Ok(address) = Address::parse(&String::from_utf8_lossy(data)) else {
        return;
    };
    assert_eq!(Address::parse(&address.to_string()).as_ref(), Ok(&address));
    assert!(address.uri(true).is_ok(), "{address}");
}

/// Each problem of a bundle has a message, and Windows' line ends do not change what is read.
pub(super) fn pem(data: &[u8]) {
    let read = |bundle: &[u8]| {
        let authorities = [Peer::Server, Peer::Client].map(|peer| {
            let found = pem::authorities(bundle, peer).map_err(|problem| problem.to_string())?;
            assert!(!found.roots.is_empty());
            let skipped: Vec<String> = found.skipped.iter().map(ToString::to_string).collect();
            Ok::<_, String>((found.roots.roots, skipped))
        });
        let chain = match pem::identity(bundle, bundle, &tikv_tls::provider::ring()) {
            Ok(identity) => Ok(identity.cert),
            Err(IdentityProblem::Chain(it) | IdentityProblem::Key(it)) => Err(it.to_string()),
        };
        (authorities, chain)
    };
    let result = read(data);
    if let Ok(text) = str::from_utf8(data)
        && !text.contains(['\r', '\0'])
    {
        assert_eq!(read(text.replace('\n', "\r\n").as_bytes()), result);
    }
}
