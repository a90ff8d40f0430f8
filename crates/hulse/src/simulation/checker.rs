//! Judges what consumers saw, whatever the protocol.

use std::collections::BTreeSet;

use bytes::Bytes;

/// What a publisher knows of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Confirmed,
    Aborted,
    Unknown,
}

/// What a subscription promises.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) is_ordered: bool,
    pub(super) may_repeat: bool,
}

pub(super) fn payload(topic: &str, number: usize) -> Bytes {
    format!("{number} of {topic};").repeat(1 + number % 4).into()
}

/// Returns the number of a message, unless it was altered or belongs to another topic.
pub(super) fn number_of(topic: &str, received: &Bytes) -> Result<usize, String> {
    let number = String::from_utf8_lossy(received).split(' ').next().and_then(|number| number.parse().ok());
    number.filter(|number| payload(topic, *number) == received).ok_or_else(|| format!("{received:?} was never sent"))
}

pub(super) fn first_missing(fates: &[Fate], seen: &[usize]) -> Option<usize> {
    (0..fates.len()).find(|number| fates[*number] == Fate::Confirmed && !seen.contains(number))
}

/// Returns the fates after a compaction, which may remove a message if a later one with its key may be stored. Messages
/// use `keys` keys in turn.
pub(super) fn latest_of_each_key(fates: &[Fate], keys: usize) -> Vec<Fate> {
    let is_replaced = |number| fates.iter().skip(number + keys).step_by(keys).any(|later| *later != Fate::Aborted);
    let after = |(number, &fate)| if fate == Fate::Confirmed && is_replaced(number) { Fate::Unknown } else { fate };
    fates.iter().enumerate().map(after).collect()
}

/// Compares the numbers that a subscription has delivered with the fates of the messages.
pub(super) fn check(fates: &[Fate], seen: &[usize], rules: Rules) -> Result<(), String> {
    if let Some(number) = first_missing(fates, seen) {
        return Err(format!("message {number} is lost"));
    }
    let (mut known, mut last_confirmed) = (BTreeSet::new(), 0);
    for &number in seen {
        match (fates.get(number), known.insert(number)) {
            (None, _) => return Err(format!("message {number} was never sent")),
            (Some(Fate::Aborted), _) => return Err(format!("message {number} was aborted")),
            (_, false) if !rules.may_repeat => return Err(format!("message {number} came twice")),
            (Some(Fate::Confirmed), true) if rules.is_ordered && number < last_confirmed => {
                return Err(format!("message {number} came after {last_confirmed}"));
            }
            (Some(Fate::Confirmed), true) => last_confirmed = number,
            (Some(Fate::Confirmed), false) | (Some(Fate::Unknown), _) => {}
        }
    }
    Ok(())
}

#[test]
fn each_violation_is_named() {
    let fates = [Fate::Confirmed, Fate::Unknown, Fate::Aborted, Fate::Confirmed];
    for (seen, expected) in [
        (&[0, 3][..], ""),
        (&[0, 3, 1], ""),
        (&[0, 1], "message 3 is lost"),
        (&[0, 2, 3], "message 2 was aborted"),
        (&[0, 3, 4], "message 4 was never sent"),
        (&[0, 3, 0], "message 0 came twice"),
        (&[3, 0], "message 0 came after 3"),
    ] {
        assert_eq!(
            check(&fates, seen, Rules { is_ordered: true, may_repeat: false }).err().unwrap_or_default(),
            expected
        );
    }
    assert_eq!(number_of("a", &payload("a", 7)), Ok(7));
    number_of("a", &payload("b", 7)).unwrap_err();
}
