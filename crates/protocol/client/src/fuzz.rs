//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::schema::{Codec, Schema};
use crate::{ClientConf, Credentials, ServiceUrl};

/// Parses service URLs, `client.conf` and authentication parameters. The first byte selects the parser for the rest.
pub fn client_settings(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    let text = String::from_utf8_lossy(bytes);
    match kind % 3 {
        0 => drop(text.parse::<ServiceUrl>().map(|url| assert_eq!(url.to_string().parse(), Ok(url)))),
        1 => drop(ClientConf::parse(bytes)),
        // An OAuth2 issuer with TLS would read files whose names come from the input.
        _ if text.contains("https") => {}
        _ => {
            for plugin in ["token", "basic", "tls", "oauth2", &text] {
                let quotes = |given| {
                    Credentials::from_plugin(plugin, given).is_err_and(|error| error.to_string().contains(&*text))
                };
                // Text that also appears in the error for empty parameters, such as a parameter name, was not leaked
                // from the input.
                assert!(plugin == text || text.len() < 8 || !quotes(&text) || quotes(""), "{plugin} repeats {text}");
            }
        }
    }
}

/// Decodes a payload with a schema. The first byte is the schema type, and a newline ends the schema's definition.
pub fn typed_values(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    let (definition, payload) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len()));
    let schema = Schema { r#type: i32::from(kind % 22), schema_data: definition.to_vec().into(), ..Default::default() };
    drop(Codec::new(&schema).and_then(|codec| codec.decode(None, payload.get(1..))));
}
