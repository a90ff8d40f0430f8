//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::sync::OnceLock;

use crate::{Authenticator, PresentedCredentials, Settings, TokenSettings};

/// Presents the input as a JWT, a password and a client certificate.
pub fn credentials(input: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without I/O");
    runtime.block_on(async {
        for method in ["token", "basic", "tls"] {
            let _ = authenticator()
                .authenticate(PresentedCredentials {
                    method,
                    data: input,
                    certificate: Some(input),
                    origin: Default::default(),
                })
                .await;
        }
    });
}

/// Extracts the common name of a certificate, which becomes a role and must not be blank.
pub fn certificate_common_name(input: &[u8]) {
    assert!(tls::common_name(input).is_none_or(|name| !name.trim().is_empty()));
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
