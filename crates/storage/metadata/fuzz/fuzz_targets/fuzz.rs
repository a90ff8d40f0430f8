//! Parses arbitrary text as an address and as a credentials file. Parsing must not panic, and a parsed address must
//! survive a round trip through `Display`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use metadata::{Address, ServiceUri};

fuzz_target!(|text: &str| {
    metadata::refusals(text.as_bytes());
    if let Ok(address) = text.parse::<Address>() {
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    if let Ok(uri) = text.parse::<ServiceUri>() {
        assert_eq!(uri.to_string().parse(), Ok(uri));
    }
});
