//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use metadata::{Address, ServiceUri};

use crate::security::parse_errors;

/// Parses addresses and credentials files of metadata stores. A parsed address survives a round trip through `Display`.
pub fn metadata_addresses(input: &[u8]) {
    parse_errors(input);
    let text = String::from_utf8_lossy(input);
    if let Ok(address) = text.parse::<Address>() {
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    if let Ok(uri) = text.parse::<ServiceUri>() {
        assert_eq!(uri.to_string().parse(), Ok(uri));
    }
}
