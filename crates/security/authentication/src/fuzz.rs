//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::sync::OnceLock;

use tls::der::{OBJECT_ID, SEQUENCE, SET};

use crate::certificate::common_name;
use crate::{Authenticator, PresentedCredentials, Settings, TokenSettings};

/// Presents the input as a JWT, a password and a client certificate.
pub fn credentials(input: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without I/O");
    runtime.block_on(async {
        for method in ["token", "basic", "tls"] {
            let _ = authenticator()
                .authenticate(PresentedCredentials { method, data: input, certificate: Some(input) })
                .await;
        }
    });
}

/// Extracts the common name of a certificate. The input is tried as a whole certificate and as the name in one.
pub fn certificate_common_name(input: &[u8]) {
    assert!(common_name(input).is_none_or(|name| !name.trim().is_empty()));

    const UTF8_STRING: u8 = 0x0c;
    let attribute = [element(OBJECT_ID, &[0x55, 0x04, 0x03]), element(UTF8_STRING, input)].concat();
    let subject = element(SEQUENCE, &element(SET, &element(SEQUENCE, &attribute)));
    // Four empty elements stand for the serial number, the algorithm, the issuer and the validity.
    let signed = [element(SEQUENCE, &[]).repeat(4), subject].concat();
    let expected = str::from_utf8(input).ok().filter(|name| !name.trim().is_empty());
    assert_eq!(common_name(&element(SEQUENCE, &element(SEQUENCE, &signed))).as_deref(), expected);
}

/// Encodes a DER element with a length of four bytes.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, 0x84][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

fn authenticator() -> &'static Authenticator {
    static MADE: OnceLock<Authenticator> = OnceLock::new();
    MADE.get_or_init(|| {
        let class = |name| format!("org.apache.pulsar.broker.authentication.AuthenticationProvider{name}");
        let settings = Settings {
            providers: ["Token", "Basic", "Tls"].map(class).to_vec(),
            token: TokenSettings { secret_key: format!("data:,{}", "k".repeat(32)), ..Default::default() },
            basic: "data:,user:abNANd1rDfiNc".to_owned(),
            ..Default::default()
        };
        Authenticator::new(&settings).expect("the settings are valid")
    })
}
