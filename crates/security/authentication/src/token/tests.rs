//! Tests of JWT verification, with tokens that Pulsar's library signed (`original.tsv`) and with forged ones.

use proptest::prelude::*;
use ring::hmac;

use super::*;

const NOW: u64 = 1_800_000_000;

/// Returns the secret key of the tokens in `original.tsv`, in base64.
fn secret() -> String {
    let bytes: Vec<u8> = (0..64u8).map(|byte| byte.wrapping_mul(7).wrapping_add(1)).collect();
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn pulsar_fixture(kind: &str, algorithm: &str) -> &'static str {
    let lines = include_str!("original.tsv").lines().map(|line| line.split('\t').collect::<Vec<_>>());
    lines.into_iter().find(|line| line.get(..2) == Some(&[kind, algorithm][..])).unwrap()[2]
}

fn with_secret() -> TokenSettings {
    TokenSettings { secret_key: secret(), ..Default::default() }
}

fn with_public(algorithm: &str) -> TokenSettings {
    TokenSettings { public_key: pulsar_fixture("key", algorithm).to_owned(), ..Default::default() }
}

fn check(settings: &TokenSettings, token: impl AsRef<[u8]>) -> Result<String, String> {
    let now = UNIX_EPOCH + Duration::from_secs(NOW);
    let found = TokenProvider::new(settings).unwrap().check(token.as_ref(), now);
    found.map(|identity| identity.role.to_string()).map_err(|refused| refused.to_string())
}

#[test]
fn an_issued_token_has_the_configured_claims_and_expires() {
    let settings = TokenSettings {
        role_claim: "groups".into(),
        audience_claim: "aud".into(),
        audience: "us".into(),
        ..with_secret()
    };
    let issue =
        |settings, end| TokenProvider::new(settings).unwrap().issue("a\"b", UNIX_EPOCH + Duration::from_secs(end));
    assert_eq!(check(&settings, issue(&settings, NOW + 1).unwrap()).unwrap(), "a\"b");
    assert_eq!(check(&settings, issue(&settings, NOW).unwrap()).unwrap_err(), "the token has expired");
    let public = with_public("ES256");
    assert_eq!(issue(&public, NOW + 1).unwrap_err().to_string(), "a public key cannot sign tokens");
}

fn sign(key: &[u8], header: &str, claims: &str) -> String {
    let encode = |bytes: &[u8]| BASE64URL.encode(bytes).trim_end_matches('=').to_owned();
    let signed = format!("{}.{}", encode(header.as_bytes()), encode(claims.as_bytes()));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes());
    format!("{signed}.{}", encode(signature.as_ref()))
}

fn sign_claims(claims: &str) -> String {
    sign(&source::decode(&secret()).unwrap(), r#"{"alg":"HS256"}"#, claims)
}

#[test]
fn tokens_signed_by_pulsar_are_accepted() {
    let cases = [
        (with_secret(), &["HS256", "HS384", "HS512"][..]),
        (with_public("RS256"), &["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"]),
        (with_public("ES256"), &["ES256"]),
        (with_public("ES384"), &["ES384"]),
        (with_public("ES512"), &["ES512"]),
    ];
    for (settings, algorithms) in &cases {
        for algorithm in *algorithms {
            let token = pulsar_fixture("token", algorithm);
            assert_eq!(check(settings, token).as_deref(), Ok("reader"), "{algorithm}");
            assert_eq!(check(settings, format!(" {token}\n")).as_deref(), Ok("reader"), "{algorithm}");
        }
        for (other, _) in cases.iter().filter(|(_, others)| others != algorithms) {
            for algorithm in *algorithms {
                let error = "the token's algorithm does not match the key";
                assert_eq!(check(other, pulsar_fixture("token", algorithm)), Err(error.to_owned()), "{algorithm}");
            }
        }
    }
}

#[test]
fn forged_and_corrupt_tokens_are_rejected() {
    let secret_key = source::decode(&secret()).unwrap();
    let public_key = source::decode(pulsar_fixture("key", "RS256")).unwrap();
    let (good, claims) = (sign_claims(r#"{"sub":"reader"}"#), r#"{"sub":"admin"}"#);
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let (header, _) = signed.split_once('.').unwrap();
    let none = sign(b"", r#"{"alg":"none"}"#, claims);
    let another = "the token is signed with another key, or was changed";
    let cut = "the token does not have three parts";
    let wrong_algorithm = "the token's algorithm does not match the key";
    for (token, expected) in [
        (good.clone(), Ok("reader")),
        (sign(&secret_key, r#"{"alg":"HS256","kid":"../../etc/passwd"}"#, claims), Ok("admin")), // There is only one key, so `kid` is ignored.
        (String::new(), Err("the token is empty")),
        (" \n".to_owned(), Err("the token is empty")),
        ("x".to_owned(), Err(cut)),
        ("a.b".to_owned(), Err(cut)),
        (format!("{good}.x"), Err(cut)),
        (signed.to_owned(), Err(cut)),
        (format!("{signed}."), Err("the token is not signed")),
        (good[..good.len() - 3].to_owned(), Err(another)),
        (format!("{header}.{}.{signature}", BASE64URL.encode(claims)), Err(another)),
        (sign(&[1; 32], r#"{"alg":"HS256"}"#, claims), Err(another)),
        (format!("{}.", none.rsplit_once('.').unwrap().0), Err("the token is not signed")),
        (none, Err(wrong_algorithm)),
        (sign(&secret_key, r#"{"alg":"RS256"}"#, claims), Err(wrong_algorithm)),
        (sign(&secret_key, r#"{"alg":""}"#, claims), Err(wrong_algorithm)),
        (sign(&secret_key, "{}", claims), Err("the token's header cannot be read")),
        (sign(&secret_key, r#"{"alg":"HS256","alg":"none"}"#, claims), Err("the token's header cannot be read")),
        (
            sign(&secret_key, r#"{"alg":"HS256","crit":["b64"],"b64":false}"#, claims),
            Err("the token has extensions that are not supported"),
        ),
        (sign_claims("[1]"), Err("the token's claims cannot be read")),
        ("Bearer x.y.z".to_owned(), Err("the token's header cannot be read")),
    ] {
        assert_eq!(check(&with_secret(), &token), expected.map(str::to_owned).map_err(str::to_owned), "{token}");
    }
    // The public key is not secret, so it must never be accepted as an HMAC key.
    let forged = sign(&public_key, r#"{"alg":"HS256"}"#, claims);
    assert_eq!(check(&with_public("RS256"), forged), Err(wrong_algorithm.to_owned()));
    let short = TokenSettings { secret_key: source_of(&secret_key[..32]), ..Default::default() };
    let weak = "the key is too short for the token's algorithm";
    assert_eq!(check(&short, pulsar_fixture("token", "HS512")), Err(weak.to_owned()));
    assert_eq!(check(&with_secret(), [0xff, b'.', b'.']), Err("the token is not valid UTF-8".to_owned()));
}

fn source_of(key: &[u8]) -> String {
    format!("data:;base64,{}", base64::engine::general_purpose::STANDARD.encode(key))
}

#[test]
fn claims() {
    let (past, future) = (NOW - 5, NOW + 5);
    let (expired, early) = ("the token has expired", "the token is not valid yet");
    let no_role = "the token names no role in its claim `sub`";
    let skewed = TokenSettings { clock_skew: Duration::from_secs(10), ..with_secret() };
    let by_groups = TokenSettings { role_claim: "groups".into(), ..with_secret() };
    let for_us = TokenSettings { audience_claim: "aud".into(), audience: "us".into(), ..with_secret() };
    let other_audience = "the token is for another audience";
    for (settings, claims, expected) in [
        (&with_secret(), format!(r#"{{"sub":"a","exp":{future},"nbf":{past},"iat":{future}}}"#), Ok("a")),
        (&with_secret(), format!(r#"{{"sub":"a","exp":{past}}}"#), Err(expired)),
        (&with_secret(), format!(r#"{{"sub":"a","exp":{NOW}}}"#), Err(expired)),
        (&with_secret(), format!(r#"{{"sub":"a","exp":{NOW}.5}}"#), Ok("a")),
        (&with_secret(), format!(r#"{{"sub":"a","exp":"{future}"}}"#), Ok("a")),
        (&with_secret(), r#"{"sub":"a","exp":1e300}"#.to_owned(), Ok("a")),
        (&with_secret(), r#"{"sub":"a","exp":null}"#.to_owned(), Ok("a")),
        (
            &with_secret(),
            r#"{"sub":"a","exp":true}"#.to_owned(),
            Err("the token's claim `exp` is not a valid timestamp"),
        ),
        (
            &with_secret(),
            r#"{"sub":"a","exp":"NaN"}"#.to_owned(),
            Err("the token's claim `exp` is not a valid timestamp"),
        ),
        (&with_secret(), r#"{"sub":"a","exp":-1}"#.to_owned(), Err("the token's claim `exp` is not a valid timestamp")),
        (&with_secret(), format!(r#"{{"sub":"a","nbf":{future}}}"#), Err(early)),
        (&skewed, format!(r#"{{"sub":"a","exp":{past}}}"#), Ok("a")),
        (&skewed, format!(r#"{{"sub":"a","nbf":{future}}}"#), Ok("a")),
        (&skewed, format!(r#"{{"sub":"a","exp":{}}}"#, NOW - 10), Err(expired)),
        (&with_secret(), "{}".to_owned(), Err(no_role)),
        (&with_secret(), r#"{"sub":" "}"#.to_owned(), Err(no_role)),
        (&with_secret(), r#"{"sub":5}"#.to_owned(), Err(no_role)),
        (&with_secret(), r#"{"sub":["a","b"]}"#.to_owned(), Ok("a")),
        (&with_secret(), r#"{"sub":[]}"#.to_owned(), Err(no_role)),
        (&by_groups, r#"{"sub":"a","groups":["b","c"]}"#.to_owned(), Ok("b")),
        (&by_groups, r#"{"sub":"a"}"#.to_owned(), Err("the token names no role in its claim `groups`")),
        (&for_us, r#"{"sub":"a","aud":"us"}"#.to_owned(), Ok("a")),
        (&for_us, r#"{"sub":"a","aud":["them","us"]}"#.to_owned(), Ok("a")),
        (&for_us, r#"{"sub":"a","aud":["them"]}"#.to_owned(), Err(other_audience)),
        (&for_us, r#"{"sub":"a","aud":5}"#.to_owned(), Err(other_audience)),
        (&for_us, r#"{"sub":"a"}"#.to_owned(), Err(other_audience)),
    ] {
        let expected = expected.map(str::to_owned).map_err(str::to_owned);
        assert_eq!(check(settings, sign_claims(&claims)), expected, "{claims}");
    }
}

#[test]
fn public_keys_are_read_as_der_and_pem() {
    let folder = tempfile::tempdir().unwrap();
    let (der, pem) = (folder.path().join("public.key"), folder.path().join("public.pem"));
    let key = pulsar_fixture("key", "RS256");
    std::fs::write(&der, source::decode(key).unwrap()).unwrap();
    std::fs::write(
        &pem,
        format!("-----BEGIN PUBLIC KEY-----\n{}\n{}\n-----END PUBLIC KEY-----\n", &key[..64], &key[64..]),
    )
    .unwrap();
    for path in [der, pem] {
        for public_key in [path.display().to_string(), format!("file://{}", path.display())] {
            let settings = TokenSettings { public_key, ..Default::default() };
            assert_eq!(check(&settings, pulsar_fixture("token", "RS256")).as_deref(), Ok("reader"), "{path:?}");
        }
    }
}

#[test]
fn invalid_settings_are_rejected() {
    let explicit = |algorithm: &str| TokenSettings { public_algorithm: algorithm.into(), ..with_public("ES256") };
    assert!(TokenProvider::new(&explicit("es256")).is_ok());
    for (settings, expected) in [
        (TokenSettings::default(), "tokenSecretKey or tokenPublicKey is needed by AuthenticationProviderToken"),
        (TokenSettings { secret_key: "/nowhere/key".into(), ..Default::default() }, "cannot read tokenSecretKey"),
        (
            TokenSettings { secret_key: "nowherefound".into(), ..Default::default() },
            "tokenSecretKey: a secret key of 9 bytes is too short, 32 are needed (or the value is the path of a file that does not exist)",
        ),
        (TokenSettings { secret_key: "file:///nowhere".into(), ..Default::default() }, "cannot read tokenSecretKey"),
        (TokenSettings { audience: "here".into(), ..with_secret() }, "tokenAudienceClaim is needed by tokenAudience"),
        (explicit("RS256"), "tokenPublicAlg: `RS256` does not match the key in tokenPublicKey"),
        (explicit("HS256"), "tokenPublicAlg: `HS256` does not match the key in tokenPublicKey"),
        (
            TokenSettings { public_key: secret(), ..Default::default() },
            "tokenPublicKey: not a public key in DER or PEM form (`BEGIN PUBLIC KEY`)",
        ),
        (
            TokenSettings { audience_claim: "aud".into(), ..with_secret() },
            "tokenAudience is needed by tokenAudienceClaim",
        ),
    ] {
        assert_eq!(TokenProvider::new(&settings).err().unwrap().to_string(), expected);
    }
}

#[test]
fn any_change_to_a_token_invalidates_it() {
    let tokens = TokenProvider::new(&with_secret()).unwrap();
    let now = UNIX_EPOCH + Duration::from_secs(NOW);
    let good = sign_claims(r#"{"sub":"reader"}"#);
    proptest!(|(at in 0..good.len(), byte in 0x21..0x7fu8, any: Vec<u8>)| {
        let mut changed = good.clone().into_bytes();
        changed[at] = byte;
        // The last base64 character of a part has unused bits.
        let means_the_same = decoded(&changed) == decoded(good.as_bytes());
        prop_assert_eq!(tokens.check(&changed, now).is_ok(), means_the_same);
        prop_assert!(tokens.check(&any, now).is_err());
    });
}

fn decoded(token: &[u8]) -> Vec<Option<Vec<u8>>> {
    token.split(|byte| *byte == b'.').map(|part| BASE64URL.decode(part).ok()).collect()
}
