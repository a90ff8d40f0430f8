//! Every reader of what people write, fed with one input. Used by the fuzzer and by `tests/hostile.rs`.

use client::{ClientConf, Credentials, ServiceUrl};

/// The first byte says what the others are read as.
pub(crate) fn read_everything(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    let text = String::from_utf8_lossy(bytes);
    match kind % 3 {
        0 => drop(text.parse::<ServiceUrl>().map(|url| assert_eq!(url.to_string().parse(), Ok(url)))),
        1 => drop(ClientConf::parse(bytes)),
        // An issuer with TLS would have files read that the text names.
        _ if text.contains("https") => {}
        _ => {
            for plugin in ["token", "basic", "tls", "oauth2", &text] {
                let quotes = |given| {
                    Credentials::from_plugin(plugin, given).is_err_and(|error| error.to_string().contains(&*text))
                };
                // What is also said when nothing is given, such as the name of a parameter, is not taken from the text.
                assert!(plugin == text || text.len() < 8 || !quotes(&text) || quotes(""), "{plugin} repeats {text}");
            }
        }
    }
}
