//! Passes arbitrary bytes to every decoder of this crate. `tests/hostile.rs` uses it with random input too.

use managed_ledger::formats::{ManagedCursorInfo, ManagedLedgerInfo, PositionInfo, decode_node};
use managed_ledger::unknown::{MANAGED_CURSOR_INFO, MANAGED_LEDGER_INFO, POSITION_INFO};

pub(crate) fn read_everything(input: &[u8]) {
    let readable = [
        decode_node::<ManagedLedgerInfo>(input).is_ok(),
        decode_node::<ManagedCursorInfo>(input).is_ok(),
        decode_node::<PositionInfo>(input).is_ok(),
    ];
    for (shape, readable) in [&MANAGED_LEDGER_INFO, &MANAGED_CURSOR_INFO, &POSITION_INFO].into_iter().zip(readable) {
        let unknown = shape.unknown(input);
        let again = shape.with_unknown(input.to_vec(), &unknown);
        // The result has the unknown fields twice and everything else once, which bounds its size.
        assert!(
            !readable || again.len() >= input.len() && again.len() <= 3 * input.len() + 64,
            "{} bytes",
            again.len()
        );
    }
}
