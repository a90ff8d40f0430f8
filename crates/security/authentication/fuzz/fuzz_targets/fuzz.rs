//! Checks that no credentials make the authenticator panic. Run it with `cargo +nightly fuzz run fuzz` in
//! `crates/security/authentication`.
#![no_main]

use std::sync::OnceLock;

use authentication::{Authenticator, Presented, Settings, TokenSettings};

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

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without I/O");
    runtime.block_on(async {
        for method in ["token", "basic", "tls"] {
            let _ = authenticator().prove(Presented { method, data: input, certificate: Some(input) }).await;
        }
    });
});
