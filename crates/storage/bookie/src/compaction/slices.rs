//! Divides the sources of a merge into *slices*, which are sorted one after the other. This module has no I/O.
//!
//! A merge reads interleaved sources once for each window of its memory. A slice that fits into one window is read only
//! once. Each ledger then has one stretch of adjacent entries for each slice, and a reader loses nothing as long as these
//! stretches are long.

/// The smallest ledgers may get shorter stretches, if together they have at most the bytes divided by this.
const NEGLIGIBLE_DIVISOR: u64 = 50;

/// Returns the number of slices for sources that fill `windows` windows, given the bytes of each ledger in them.
pub(super) fn count(mut ledger_bytes: Vec<u64>, windows: u64, stretch_bytes: u64) -> u64 {
    ledger_bytes.sort_unstable();
    let (negligible, mut smaller) = (ledger_bytes.iter().sum::<u64>() / NEGLIGIBLE_DIVISOR, 0);
    let smallest = ledger_bytes.into_iter().find(|bytes| {
        smaller += bytes;
        smaller > negligible
    });
    (smallest.unwrap_or(0) / stretch_bytes.max(1)).min(windows).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_fit_into_a_window_unless_stretches_would_be_short() {
        // Groups of ledgers as their number and the KB of each, in six windows.
        for (groups, expected) in [
            (&[][..], 1),
            (&[(10, 6400)], 6),
            (&[(100, 640)], 6),
            (&[(100, 640), (100, 1)], 6),
            (&[(300, 213)], 2),
            (&[(1000, 64)], 1),
            (&[(1, 60_000), (100, 40)], 1),
        ] {
            let ledgers = groups.iter().flat_map(|(ledgers, kb): &(usize, u64)| vec![kb << 10; *ledgers]);
            assert_eq!(count(ledgers.collect(), 6, 96 << 10), expected, "{groups:?}");
        }
    }
}
