//! The provider against rustls's own, so that a mistake on both sides can't cancel out.

use std::io::{Read, Write};
use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    ClientConfig, ClientConnection, Connection, Error, RootCertStore, ServerConfig,
    ServerConnection,
};

use super::ring as ours;

#[allow(deprecated, reason = "later versions of rustls prefer aws-lc-rs")]
fn theirs() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

type Identity = (CertificateDer<'static>, PrivateKeyDer<'static>);

/// Each type of key in each of its forms, with a self-signed certificate.
fn identities() -> Vec<Identity> {
    let mut all: Vec<Identity> = Vec::new();
    for key in PrivateKeyDer::pem_slice_iter(include_bytes!("test_keys.pem")) {
        let key = key.unwrap();
        let certificate = match &key {
            PrivateKeyDer::Pkcs8(key) => {
                let params = CertificateParams::new(["tikv".to_owned()]).unwrap();
                let signed = params.self_signed(&KeyPair::try_from(key).unwrap());
                signed.unwrap().into()
            }
            _ => all.last().unwrap().0.clone(),
        };
        all.push((certificate, key));
    }
    assert_eq!(all.len(), 7);
    all
}

/// Runs a handshake in which both sides prove the identity.
fn connect(client: CryptoProvider, server: CryptoProvider, id: &Identity) -> [Connection; 2] {
    let mut roots = RootCertStore::empty();
    roots.add(id.0.clone()).unwrap();
    let server = Arc::new(server);
    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone().into(), server.clone());
    let server = ServerConfig::builder_with_provider(server)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(vec![id.0.clone()], id.1.clone_key());
    let versions = [client.cipher_suites[0].version()];
    let client = ClientConfig::builder_with_provider(client.into())
        .with_protocol_versions(&versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![id.0.clone()], id.1.clone_key());
    let client = ClientConnection::new(client.unwrap().into(), "tikv".try_into().unwrap());
    let mut client = client.unwrap().into();
    let mut server = ServerConnection::new(server.unwrap().into())
        .unwrap()
        .into();
    for _ in 0..3 {
        receive(&mut server, &sent(&mut client)).unwrap();
        receive(&mut client, &sent(&mut server)).unwrap();
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    [client, server]
}

fn sent(from: &mut Connection) -> Vec<u8> {
    let mut records = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut records).unwrap();
    }
    records
}

fn send(from: &mut Connection, data: &[u8]) -> Vec<u8> {
    from.writer().write_all(data).unwrap();
    sent(from)
}

fn receive(to: &mut Connection, mut records: &[u8]) -> Result<Vec<u8>, Error> {
    let mut data = Vec::new();
    while !records.is_empty() {
        to.read_tls(&mut records).unwrap();
        let length = to.process_new_packets()?.plaintext_bytes_to_read();
        let mut reader = to.reader().take(length as u64);
        reader.read_to_end(&mut data).unwrap();
    }
    Ok(data)
}

fn only_suite(mut provider: CryptoProvider, index: usize) -> CryptoProvider {
    provider.cipher_suites = vec![provider.cipher_suites[index]];
    provider
}

/// The identities with which a suite works.
fn identities_for(suite: usize) -> impl Iterator<Item = Identity> {
    identities().into_iter().filter(move |(_, key)| {
        let key = theirs().key_provider.load_private_key(key.clone_key());
        theirs().cipher_suites[suite].usable_for_signature_algorithm(key.unwrap().algorithm())
    })
}

#[test]
fn the_algorithms_and_limits_are_those_of_rustls() {
    let describe = |provider: CryptoProvider| {
        let suites = provider.cipher_suites.iter().map(|suite| {
            let common = match suite {
                rustls::SupportedCipherSuite::Tls12(suite) => &suite.common,
                rustls::SupportedCipherSuite::Tls13(suite) => &suite.common,
            };
            let hash = common.hash_provider.algorithm();
            (common.suite, hash, common.confidentiality_limit)
        });
        let suites: Vec<_> = suites.collect();
        let groups: Vec<_> = provider.kx_groups.iter().map(|it| it.name()).collect();
        let verifiers = provider.signature_verification_algorithms;
        let (all, mapping) = (verifiers.all, verifiers.mapping);
        format!("{suites:?} {groups:?} {all:?} {mapping:?}")
    };
    assert_eq!(describe(ours()), describe(theirs()));
}

#[test]
fn each_suite_works_with_each_key_on_each_side() {
    let data: Vec<u8> = (0..40_000_u32).map(|it| (it % 251) as u8).collect();
    let mut count = 0;
    for suite in 0..theirs().cipher_suites.len() {
        for identity in identities_for(suite) {
            for (client, server) in [(ours(), theirs()), (theirs(), ours())] {
                let mut client = only_suite(client, suite);
                client.kx_groups = vec![client.kx_groups[count / 2 % 3]];
                let [mut client, mut server] = connect(client, server, &identity);
                for data in [&data[..1], &data] {
                    assert!(receive(&mut server, &send(&mut client, data)).unwrap() == data);
                    assert!(receive(&mut client, &send(&mut server, data)).unwrap() == data);
                }
                count += 1;
            }
        }
    }
    assert_eq!(count, 2 * (3 * 7 + 3 * 5 + 3 * 2));
}

#[test]
fn a_record_that_is_changed_cut_or_repeated_is_refused() {
    const HEADER_BYTES: usize = 5;
    let changes: [fn(&mut Vec<u8>); 5] = [
        |record| record[HEADER_BYTES] ^= 1,
        |record| record[HEADER_BYTES + 10] ^= 1,
        |record| *record.last_mut().unwrap() ^= 1,
        |record| *record = [&record[..3], &[0, 1, 0]].concat(),
        |record| *record = record.repeat(2),
    ];
    for suite in 0..theirs().cipher_suites.len() {
        let identity = identities_for(suite).last().unwrap();
        for change in changes {
            let [mut client, mut server] = connect(only_suite(ours(), suite), theirs(), &identity);
            let mut record = send(&mut server, b"some data");
            change(&mut record);
            assert_eq!(receive(&mut client, &record), Err(Error::DecryptError));
        }
    }
}

/// The peer would accept a repeated nonce where the record carries it.
#[test]
fn no_nonce_repeats() {
    for suite in 0..theirs().cipher_suites.len() {
        let identity = identities_for(suite).last().unwrap();
        let [mut client, _] = connect(only_suite(ours(), suite), theirs(), &identity);
        let records = (0..300).map(|_| send(&mut client, &[0; 64])[16..32].to_vec());
        let distinct: std::collections::BTreeSet<_> = records.collect();
        assert_eq!(distinct.len(), 300);
    }
}

#[test]
fn each_signature_verifies_and_none_is_made_for_another_key() {
    let verifiers = theirs().signature_verification_algorithms.mapping;
    for (certificate, key) in identities() {
        let load = |it: CryptoProvider| it.key_provider.load_private_key(key.clone_key()).unwrap();
        let (own, other) = (load(ours()), load(theirs()));
        assert_eq!(own.public_key(), other.public_key());
        let certificate = webpki::EndEntityCert::try_from(&certificate).unwrap();
        for (scheme, algorithms) in verifiers {
            let signer = own.choose_scheme(&[*scheme]);
            assert_eq!(signer.is_some(), other.choose_scheme(&[*scheme]).is_some());
            if let Some(signer) = signer {
                let signature = signer.sign(b"message").unwrap();
                let verified = certificate.verify_signature(algorithms[0], b"message", &signature);
                assert_eq!(verified, Ok(()), "{scheme:?}");
            }
        }
    }
}

#[test]
fn an_invalid_key_share_is_refused() {
    for group in ours().kx_groups {
        let valid = group.start().unwrap().pub_key().to_vec();
        let mut zero = vec![0; valid.len()];
        // The points of the NIST curves begin with their format.
        zero[0] = if valid.len() == 32 { 0 } else { valid[0] };
        for share in [&[], &valid[1..], &zero] {
            assert!(group.start().unwrap().complete(share).is_err(), "{group:?}");
        }
    }
}
