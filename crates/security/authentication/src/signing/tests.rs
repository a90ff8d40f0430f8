//! Tests of key generation and token signing, with keys that Pulsar generated (`original.tsv`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::{SigningKey, VerifyingKey, new_key_pair, new_secret_key};

fn pulsar_fixture(kind: &str, algorithm: &str) -> &'static str {
    let rows = include_str!("original.tsv").lines().filter(|line| !line.starts_with('#'));
    let mut rows = rows.map(|line| line.split('\t').collect::<Vec<_>>());
    rows.find(|row| row[..2] == [kind, algorithm]).unwrap()[2]
}

const NOON: Duration = Duration::from_secs(1_798_148_706);

#[test]
fn tokens_match_pulsar_byte_for_byte() {
    let secret = SigningKey::secret(pulsar_fixture("key", "secret")).unwrap();
    let headers = [("kid", "7"), ("b", "x")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(
        secret.sign("a-b", Some(UNIX_EPOCH + NOON + Duration::from_millis(999)), &headers).unwrap(),
        "eyJraWQiOiI3IiwiYiI6IngiLCJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhLWIiLCJleHAiOjE3OTgxNDg3MDZ9.\
         gnITA30c0s4-dc9ISSsNemwyrggSLn4LRIFN3LuPvtA"
    );
    let rsa = SigningKey::private(pulsar_fixture("key", "RS256")).unwrap();
    assert_eq!(
        rsa.sign("reader", None, &[]).unwrap(),
        "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJyZWFkZXIifQ.DbaG5kE49s7unLkn7JJK8EZAzN9qAZic0fLOLoGKG3qNhj9Doml8VG_cXzfGjUOgoC8HLhT5kX_b\
         QNtqr0zZ704Anat4IbPCcdItOyajVb_GXOrNHcHCrzLx86M1DNRuorHcqRONLuIyvSnWj-DEtoidvC6vyq18b81Yg1pGZqmr09a3Wpgs8gT7fThdYKC7k0diy44E\
         EV69J323Bh3BmhN30qbnN_k7z1Xa7Syr6X6P1LnOnRgKkbi4TjhT5nXsLm_ByGV1f1pnsoUcgahxGSlPhCi9Z7HXxmj0JMQ78JH_a08Pyr1WzUfdny1dXlAQAAyM\
         rCXCxozHGzqiiH1FWw"
    );
}

/// Covers keys from Pulsar, whose elliptic curve keys omit the public key, and keys that Hulse generated.
#[test]
fn signed_tokens_are_valid_until_they_expire() {
    let mut pairs = Vec::new();
    for algorithm in ["RS256", "ES256", "ES384"] {
        pairs.push((
            algorithm,
            pulsar_fixture("key", algorithm).to_owned(),
            pulsar_fixture("public", algorithm).to_owned(),
        ));
    }
    for algorithm in ["RS256", "ES256", "ES384", "ES512"] {
        let own = new_key_pair(algorithm).unwrap();
        pairs.push((algorithm, BASE64_STANDARD.encode(own.private), BASE64_STANDARD.encode(own.public)));
    }
    let mut keys: Vec<(&str, SigningKey, VerifyingKey)> = pairs
        .iter()
        .map(|(algorithm, private, public)| {
            (*algorithm, SigningKey::private(private).unwrap(), VerifyingKey::public(public).unwrap())
        })
        .collect();
    for algorithm in ["HS256", "HS384", "HS512"] {
        let key = format!("data:;base64,{}", BASE64_STANDARD.encode(new_secret_key(algorithm).unwrap()));
        keys.push((algorithm, SigningKey::secret(&key).unwrap(), VerifyingKey::secret(&key).unwrap()));
    }
    let end = UNIX_EPOCH + NOON;
    for (index, (algorithm, signing, checking)) in keys.iter().enumerate() {
        assert_eq!(signing.algorithm(), *algorithm);
        let token = signing.sign("a \"b\"", Some(end), &[]).unwrap();
        let claims = checking.claims(&token, end - Duration::from_secs(1)).unwrap();
        assert_eq!(
            String::from_utf8(claims).unwrap(),
            format!("{{\"sub\":\"a \\\"b\\\"\",\"exp\":{}}}", NOON.as_secs())
        );
        assert_eq!(checking.claims(&token, end).unwrap_err().to_string(), "the token has expired");
        let (_, _, other) = &keys[(index + 1) % keys.len()];
        other.claims(&token, SystemTime::UNIX_EPOCH).unwrap_err();
    }
}

#[test]
fn invalid_keys_are_rejected() {
    let (rsa, public) = (pulsar_fixture("key", "RS256"), pulsar_fixture("public", "RS256"));
    for (made, expected) in [
        (SigningKey::secret("AAAA").err(), "too short"),
        (SigningKey::private(public).err(), "not a private key"),
        // This value happens to be valid base64.
        (SigningKey::private("keys").err(), "file that does not exist"),
        (SigningKey::private("/no/such/key").err(), "cannot read the key"),
        (SigningKey::private("/no/such.key").err(), "cannot read the key"),
        (VerifyingKey::public(rsa).err(), "not a public key"),
        (new_secret_key("RS256").err(), "expected HS256"),
        (new_key_pair("HS256").err(), "expected RS256"),
    ] {
        let error = made.unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_requested_algorithm_must_fit_the_key() {
    let secret = format!("data:,{}", "k".repeat(48));
    for (kind, fitting) in
        [("secret", "HS256 HS384"), ("RS256", "RS256 RS384 RS512 PS256 PS384 PS512"), ("ES384", "ES384")]
    {
        for algorithm in "HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512".split(' ') {
            let (signing, checking) = match kind {
                "secret" => (SigningKey::secret(&secret), VerifyingKey::secret(&secret)),
                _ => (
                    SigningKey::private(pulsar_fixture("key", kind)),
                    VerifyingKey::public(pulsar_fixture("public", kind)),
                ),
            };
            let (signing, checking) = (signing.unwrap().with_algorithm(algorithm), checking.unwrap());
            assert_eq!(
                [signing.is_ok(), checking.fits(algorithm)],
                [fitting.contains(algorithm); 2],
                "{kind} {algorithm}"
            );
            if let Ok(signing) = signing {
                assert_eq!(signing.algorithm(), algorithm);
                checking.claims(&signing.sign("a", None, &[]).unwrap(), UNIX_EPOCH).unwrap();
            }
        }
    }
}
