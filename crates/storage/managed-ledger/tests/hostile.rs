//! Checks that no decoder panics on untrusted input.

use managed_ledger::fuzz;
use proptest::prelude::*;

/// Generates a valid node that is truncated or has a few bytes changed. Purely random bytes are rarely a valid message.
fn almost_a_node() -> impl Strategy<Value = Vec<u8>> {
    let node = [
        0x0a, 0x0e, 0x08, 0x05, 0x10, 0x0a, 0x18, 0xc4, 0x0c, 0x20, 0xff, 0x88, 0xf6, 0xd1, 0xa2, 0x34, 0x0a, 0x0a,
        0x08, 0x3b, 0x20, 0x00, 0x32, 0x04, 0x0a, 0x00, 0x12, 0x00, 0x4a, 0x01, 0x07,
    ];
    let changes = prop::collection::vec((0..node.len(), any::<u8>()), 0..4);
    (changes, 0..=node.len()).prop_map(move |(changes, len)| {
        let mut node = node.to_vec();
        changes.into_iter().for_each(|(at, byte)| node[at] = byte);
        node.truncate(len);
        node
    })
}

proptest! {
    #[test]
    fn nothing_panics(bytes in prop_oneof![almost_a_node(), prop::collection::vec(any::<u8>(), 0..300)]) {
        fuzz::managed_ledger_nodes(&bytes);
    }
}
