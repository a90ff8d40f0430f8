//! Any text as an address or a file of credentials: no panic, and an address reads the same when it is written and read again.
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
