//! Entry points for fuzzing the parsers of this crate. Each panics on a finding. The connectors never call them.

use connector::values::hex;

use crate::Address;
use crate::kafka::fetch::Options;
use crate::kafka::{jaas_option, wire};

/// Reads the input as each response that the Kafka source expects.
pub fn kafka_responses(input: &[u8]) {
    let _ = wire::sasl_handshake("").parse(0, input);
    let _ = wire::sasl_authenticate(b"").parse(0, input);
    let _ = wire::leaders("").parse(0, input);
    let _ = wire::coordinator("").parse(0, input);
    let _ = wire::committed_offsets("", "", &[]).parse(0, input);
    let _ = wire::fetch("", 0, 0, Options { min_bytes: 1, reads_committed: true }).parse(0, input);
}

/// Reads the input as a JAAS line, and as the address of a server.
pub fn store_settings(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    drop(jaas_option(&text, "password"));
    if let Some(address) = Address::parse(&text, 1) {
        assert_eq!(Address::parse(&address.to_string(), 2), Some(address));
    }
}

/// Returns responses to Metadata, FindCoordinator, OffsetFetch and Fetch.
pub fn kafka_seeds() -> [Vec<u8>; 4] {
    [
        "00000000 00000001 00000003 000168 00002384 ffff ffff 00000003 00000001 0000 000174 00 00000002 \
         0000 00000000 00000003 00000001 00000003 00000000 0005 00000001 ffffffff 00000000 00000000",
        "00000000 0000 ffff 00000003 000168 00002384",
        "00000001 000174 00000002 00000000 0000000000000007 0000 0000 00000001 ffffffffffffffff ffff 0000 0000",
        "00000000 00000001 000174 00000001 00000000 0000 0000000000000009 0000000000000009 \
         00000001 0000000000000004 0000000000000002 00000002 6162",
    ]
    .map(|body| hex::decode(&format!("00000000{}", body.replace(' ', ""))).expect("the digits are hexadecimal"))
}
