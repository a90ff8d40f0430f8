//! Converts between a ledger id and the path of its metadata under the ledgers root.
//!
//! Ids below 2^31 - 1 use the short form: the digits of `%010d`, split 2-4-4. Other ids use the long form: `%019d`,
//! split 3-4-4-4-4. The last component is prefixed with `L`, as in `00/0001/L2345`, or `000/0000/0050/0000/L0000` for 5
//! 000 000 000.

use crate::LedgerId;
use crate::layout::LEDGERS_ROOT;

const SHORT: [usize; 3] = [2, 4, 4];
const LONG: [usize; 5] = [3, 4, 4, 4, 4];

/// The first id with a long path.
const FIRST_LONG: i64 = i32::MAX as i64;

/// The path of a ledger's metadata under the default root. Panics if the id is negative.
pub fn ledger_path(ledger: LedgerId) -> String {
    format!("{LEDGERS_ROOT}{}", below_root(ledger))
}

/// The path of a ledger's metadata relative to the root, with a leading slash.
pub(crate) fn below_root(ledger: LedgerId) -> String {
    form(ledger, if ledger.0 < FIRST_LONG { &SHORT } else { &LONG })
}

/// The paths at which a ledger's metadata may be, relative to the root and with a leading slash: first the usual path,
/// then the long form of a short id, which clusters with the `longhierarchical` ledger manager use.
pub fn possible_below_root(ledger: LedgerId) -> impl Iterator<Item = String> {
    let other = (ledger.0 < FIRST_LONG).then(|| form(ledger, &LONG));
    std::iter::once(below_root(ledger)).chain(other)
}

fn form(ledger: LedgerId, parts: &[usize]) -> String {
    assert!(ledger.0 >= 0, "ledger id {ledger} is negative");
    let width = parts.iter().sum();
    let digits = format!("{ledger:0>width$}");
    let mut path = String::new();
    let mut at = 0;
    for (i, &len) in parts.iter().enumerate() {
        path.push('/');
        if i + 1 == parts.len() {
            path.push('L');
        }
        path.push_str(&digits[at..at + len]);
        at += len;
    }
    path
}

/// The inverse of [`ledger_path`]. Returns `None` for any other node, including a short id in long form.
pub fn parse_ledger_path(path: &str) -> Option<LedgerId> {
    let ledger = parse_below_root(path.strip_prefix(LEDGERS_ROOT)?)?;
    (ledger_path(ledger) == path).then_some(ledger)
}

/// The ledger of a path in any of the forms of [`possible_below_root`].
pub(crate) fn parse_below_root(path: &str) -> Option<LedgerId> {
    let (parents, leaf) = path.strip_prefix('/')?.rsplit_once("/L")?;
    let parts = || parents.split('/').chain([leaf]);
    let fits = |lens: &[usize]| parts().map(str::len).eq(lens.iter().copied());
    if !fits(&SHORT) && !fits(&LONG) {
        return None;
    }
    let digits: String = parts().collect();
    if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let ledger = LedgerId(digits.parse().ok()?);
    possible_below_root(ledger).any(|possible| possible == path).then_some(ledger)
}

/// The kind of a child of the root, which determines how deep the ledgers under it are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RootChild {
    /// Two digits: short ids, one directory between this and the leaves.
    Short,
    /// Three digits: long ids, three directories between this and the leaves.
    Long,
    /// Everything else: LAYOUT, available, idgen, cookies, …
    Special,
}

impl RootChild {
    /// Classifies a child of the root by its name.
    pub fn of(name: &str) -> RootChild {
        match (name.len(), name.bytes().all(|digit| digit.is_ascii_digit())) {
            (2, true) => RootChild::Short,
            (3, true) => RootChild::Long,
            _ => RootChild::Special,
        }
    }

    /// The number of directory levels between this child and the `L` leaves.
    pub fn directories_below(self) -> usize {
        match self {
            RootChild::Short => SHORT.len() - 2,
            RootChild::Long => LONG.len() - 2,
            RootChild::Special => 0,
        }
    }
}
