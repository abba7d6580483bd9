//! Tests of parsing PEM bundles, including bundles with comments, other sections or damage.

use rcgen::{CertificateParams, CustomExtension, KeyPair};

use super::IdentityProblem::{Chain, Key};
use super::*;

/// A self-signed certificate and its key.
fn pair(params: CertificateParams) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    (certificate.pem(), key.serialize_pem())
}

fn certificates<const N: usize>() -> [String; N] {
    [(); N].map(|()| pair(CertificateParams::default()).0)
}

fn count(bundle: impl AsRef<[u8]>) -> Result<usize, Problem> {
    authorities(bundle.as_ref(), Peer::Server).map(|it| it.roots.len())
}

fn at(number: usize, line: usize) -> Position {
    let item = "certificate";
    Position { item, number, line }
}

fn each_line(pem: &str, change: impl Fn(usize, &str) -> String) -> String {
    let lines = pem.lines().enumerate();
    lines.map(|(index, line)| change(index, line)).collect()
}

fn without_line(pem: &str, lost: usize) -> String {
    each_line(pem, |at, it| format!("{it}\n").repeat((at != lost).into()))
}

fn section(label: &str) -> String {
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        "A".repeat(64)
    )
}

#[test]
fn every_certificate_is_used() {
    let [a, b, c] = certificates();
    let forms: [fn(&str) -> Vec<u8>; 13] = [
        |pem| pem.into(),
        |pem| pem.trim_end().into(),
        |pem| format!("{} ", pem.trim_end()).into(),
        |pem| format!("\u{feff}{pem}").into(),
        |pem| format!("\u{feff}{}\x1a", pem.trim_end()).into(),
        |pem| pem.replace('\n', "\r\n").into(),
        |pem| pem.replace('\n', "\r").into(),
        |pem| each_line(pem, |_, line| format!("\t {line} \t\n\n")).into(),
        |pem| {
            format!(
                "# Főtanúsítvány\nsubject=CN = a\n{}\n{pem}",
                "ab".repeat(32)
            )
            .into()
        },
        |pem| [b"caf\xe9\n", pem.as_bytes()].concat(),
        |pem| pem.replace("CERTIFICATE", "X509 CERTIFICATE").into(),
        |pem| pem.replace("CERTIFICATE", TRUSTED).into(),
        |pem| {
            let text = format!("\u{feff}{pem}");
            text.encode_utf16().flat_map(u16::to_le_bytes).collect()
        },
    ];
    for first in forms {
        for second in forms {
            let bundle = [first(&a), second(&b), first(&c)].concat();
            assert_eq!(count(&bundle), Ok(3), "{}", bundle.escape_ascii());
        }
    }
}

#[test]
fn other_sections_and_comments_are_skipped() {
    let [a, b, disabled] = certificates();
    for between in [
        section("X509 CRL"),
        section("CERTIFICATE REQUEST"),
        without_line(&section("CERTIFICATE REQUEST"), 0),
        without_line(&section("DH PARAMETERS"), 2),
        section("PRIVATE KEY").trim_end().into(),
        section("PKCS7"),
        each_line(&disabled, |_, line| format!("# {line}\n")),
        each_line(&disabled, |_, line| format!("//{line}\n")),
        format!("#{disabled}"),
        format!("# old: {}\n", disabled.replace('\n', " ")),
        "Copy from -----BEGIN CERTIFICATE----- to -----END CERTIFICATE-----\n".into(),
        "-----BEGIN CERTIFICATE----- starts each of them\n".into(),
        "-----END CERTIFICATE-----\n".into(),
    ] {
        assert_eq!(count(format!("{a}{between}{b}")), Ok(2), "{between}");
    }
}

#[test]
fn a_damaged_certificate_is_named() {
    let [a, b, c] = certificates();
    let last = b.lines().count() - 1;
    let repeated = |at| {
        each_line(&b, |i, it| {
            format!("{it}\n").repeat(1 + usize::from(i == at))
        })
    };
    let mut cases = vec![
        (without_line(&b, 0), Damage::Begin),
        (format!("# comment{b}"), Damage::Begin),
        (b.replacen("-----", "----", 1), Damage::Begin),
        (b.replace("-----", "\u{2014}\u{2013}"), Damage::Begin),
        (b.replace('\n', " ") + "\n", Damage::Begin),
        (format!("{b:?}\n"), Damage::Begin),
        (
            each_line(&b, |_, line| format!("> {line}\n")),
            Damage::Begin,
        ),
        (without_line(&b, last), Damage::End),
        (b.replace("END CERTIFICATE", "END X509 CRL"), Damage::End),
        (b.replacen("MI", "M?", 1), Damage::Data),
        (b[..100].to_owned(), Damage::Data),
        (section("CERTIFICATE"), Damage::Data),
    ];
    cases.extend((1..last).map(|at| (without_line(&b, at), Damage::Data)));
    cases.extend((1..last).map(|at| (repeated(at), Damage::Data)));
    let begins = a.lines().count() + 1;
    for (damaged, expected) in cases {
        let problem = count(format!("{a}{damaged}{c}")).unwrap_err();
        let Problem::Damaged(
            Position {
                number: 2, line, ..
            },
            damage,
        ) = problem
        else {
            panic!("{problem}: {damaged}");
        };
        assert_eq!(damage, expected, "{damaged}");
        // Without a first line, it is the line at which the data begins.
        assert!((begins..=begins + 1).contains(&line), "{line}: {damaged}");
    }
}

#[test]
fn a_bundle_that_is_cut_short_loses_no_data_silently() {
    let [a, b] = certificates();
    let first_line = b.find('\n').unwrap();
    for length in first_line..b.trim_end().len() {
        let result = count(format!("{a}{}", &b[..length]));
        assert!(matches!(result, Err(Problem::Damaged(..))), "{length}");
    }
}

#[test]
fn an_intact_certificate_that_rustls_cannot_use_is_skipped_and_named() {
    let mut params = CertificateParams::new(["tikv".to_owned()]).unwrap();
    let second_names = CustomExtension::from_oid_content(&[2, 5, 29, 17], vec![0x30, 0]);
    params.custom_extensions.push(second_names);
    let ([usual], (unusual, _)) = (certificates(), pair(params));
    let read = authorities(format!("{unusual}{usual}").as_bytes(), Peer::Server).unwrap();
    assert_eq!((read.roots.len(), read.skipped.len()), (1, 1));
    assert_eq!(read.skipped[0].position, at(1, 1));
    let only = Problem::NoAuthority(read.skipped[0].clone());
    assert_eq!(count(unusual), Err(only));
}

#[test]
fn trust_settings_are_obeyed() {
    // From `openssl x509 -trustout`, with the options in the comments.
    for (settings, server, client) in [
        (&b""[..], true, true),
        // -setalias a
        (b"\x30\x03\x0c\x01a", true, true),
        // -addtrust serverAuth
        (
            b"\x30\x0c\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01",
            true,
            false,
        ),
        // -addreject serverAuth
        (
            b"\x30\x0c\xa0\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01",
            false,
            true,
        ),
        // -addreject anyExtendedKeyUsage
        (b"\x30\x08\xa0\x06\x06\x04\x55\x1d\x25\x00", false, false),
    ] {
        let trusted = [Peer::Server, Peer::Client].map(|peer| is_trusted_for(peer, settings));
        assert_eq!(trusted, [server, client], "{settings:x?}");
    }
}

#[test]
fn an_identity_has_its_whole_chain_and_the_key_that_fits() {
    let [(own, key), (issuer, other)] = [(); 2].map(|()| pair(CertificateParams::default()));
    let (encrypted, cut) = (section("ENCRYPTED PRIVATE KEY"), without_line(&other, 0));
    let headers = key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1);
    let line = own.lines().count() + 1;
    let second = at(2, line);
    let both = format!("{own}{key}{issuer}");
    for (chain, keys, expected) in [
        (
            format!("{}\u{feff}{issuer}", own.trim_end()),
            key.clone(),
            Ok(2),
        ),
        (both.clone(), both, Ok(2)),
        (own.clone(), format!("{}{key}", other.trim_end()), Ok(1)),
        (
            own.clone(),
            format!("{encrypted}{headers}{key}{cut}"),
            Ok(1),
        ),
        (format!("{own}{issuer}"), format!("{other}{key}"), Ok(2)),
        (own.clone(), other.clone(), Err(Key(Problem::KeyMismatch))),
        (own.clone(), own.clone(), Err(Key(Problem::NoKey))),
        (own.clone(), headers, Err(Key(Problem::Encrypted))),
        (
            own.clone(),
            format!("{other}{encrypted}"),
            Err(Key(Problem::Encrypted)),
        ),
        (key.clone(), own.clone(), Err(Chain(Problem::NoCertificate))),
        (
            format!("{own}{issuer}"),
            other,
            Err(Chain(Problem::Order(second))),
        ),
        (
            format!("{own}{}", without_line(&issuer, 2)),
            key,
            Err(Chain(Problem::Damaged(second, Damage::Data))),
        ),
    ] {
        let read = identity(chain.as_bytes(), keys.as_bytes(), &crate::provider::ring());
        let read = read.inspect(|it| it.keys_match().unwrap());
        assert_eq!(read.map(|it| it.cert.len()), expected, "{chain}{keys}");
    }
}

#[test]
fn a_file_is_read_up_to_the_limit() {
    let path = std::env::temp_dir().join(format!("tikv-tls-limit-{}", std::process::id()));
    let read = |size| {
        File::create(&path).unwrap().set_len(size).unwrap();
        let read = read_file(&path).map(|bytes| bytes.len() as u64);
        std::fs::remove_file(&path).unwrap();
        read.map_err(|error| error.kind())
    };
    assert_eq!(read(FILE_BYTES_MAX), Ok(FILE_BYTES_MAX));
    assert_eq!(read(FILE_BYTES_MAX + 1), Err(io::ErrorKind::FileTooLarge));
}
