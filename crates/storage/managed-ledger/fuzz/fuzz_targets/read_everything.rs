//! All readers of this crate, given any bytes; `tests/hostile.rs` does the same with random ones.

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
        // What is unknown is in there twice then, and nothing else is.
        assert!(
            !readable || again.len() >= input.len() && again.len() <= 3 * input.len() + 64,
            "{} bytes",
            again.len()
        );
    }
}
