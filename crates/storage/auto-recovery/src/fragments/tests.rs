//! Table tests of the entries of fragments, the assessment of ledgers, and takeovers.

use bookkeeper_proto::Segment;

use super::*;

/// A ledger of the form `E/W/A open|recovering|closed@9 0=abc 5=abd`.
fn ledger(text: &str) -> LedgerMetadata {
    let mut words = text.split(' ');
    let sizes: Vec<u32> = words.next().unwrap().split('/').map(|size| size.parse().unwrap()).collect();
    let state = match words.next().unwrap() {
        "open" => LedgerState::Open,
        "recovering" => LedgerState::InRecovery,
        closed => {
            let last_entry = EntryId(closed.strip_prefix("closed@").unwrap().parse().unwrap());
            LedgerState::Closed { last_entry, length: 0 }
        }
    };
    let segments = words.map(|word| {
        let (first, bookies) = word.split_once('=').unwrap();
        let bookies = bookies.chars().map(|name| BookieId(name.to_string())).collect();
        Segment { first_entry: EntryId(first.parse().unwrap()), bookies }
    });
    LedgerMetadata {
        ensemble_size: sizes[0],
        write_quorum: sizes[1],
        ack_quorum: sizes[2],
        state,
        segments: segments.collect(),
        digest: None,
        password: None,
        created_ms: None,
        custom: Vec::new(),
        creator_token: None,
    }
}

#[test]
fn what_a_bookie_should_hold() {
    let check = |text: &str, segment: usize, position: usize, expected: &[i64]| {
        let (metadata, fragment) = (ledger(text), Fragment { segment, position });
        let entries: Vec<i64> = entries_at(&metadata, fragment).map(|entry| entry.0).collect();
        assert_eq!(entries, expected, "{text} {fragment:?}");
        let edges = first_and_last_entry(&metadata, fragment).map(|(first, last)| (first.0, last.0));
        assert_eq!(edges, expected.first().map(|first| (*first, *expected.last().unwrap())));
    };
    check("2/2/2 closed@3 0=ab", 0, 1, &[0, 1, 2, 3]);
    check("3/2/2 closed@5 0=abc", 0, 0, &[0, 2, 3, 5]);
    check("3/2/2 closed@5 0=abc", 0, 1, &[0, 1, 3, 4]);
    check("3/2/2 closed@5 0=abc 2=abd", 0, 2, &[1]);
    check("3/2/2 closed@5 0=abc 2=abd", 1, 2, &[2, 4, 5]);
    check("3/1/1 closed@1 0=abc", 0, 2, &[]);
    check("2/2/2 closed@-1 0=ab", 0, 0, &[]);
    // Closed before its last segment got an entry.
    check("2/2/2 closed@1 0=ab 2=ac", 1, 1, &[]);
    check("2/2/2 open 0=ab 2=ac", 0, 1, &[0, 1]);
}

/// Bookies `a` to `m` are writable, `r` is read-only, and `x` to `z` are lost. A probe such as `0.1L` is a segment, a
/// position and a result: `L` lacks, `D` corrupt, `U` unknown. Expected: fragments to refill (`~`), to replace (`!`) or
/// uncertain (`?`), and `open`.
#[test]
fn what_is_missing() {
    let check = |text: &str, probes: &str, expected: &str| {
        let metadata = ledger(text);
        let presence = |bookie: &BookieId| match bookie.0.as_str() {
            "r" => Presence::ReadOnly,
            "x" | "y" | "z" => Presence::Gone,
            _ => Presence::Writable,
        };
        let probes = probes.split_whitespace().map(|probe| {
            let digit = |at: usize| probe[at..=at].parse().unwrap();
            let found = match &probe[3..] {
                "L" => Probe::Lacks,
                "D" => Probe::Corrupt,
                _ => Probe::Unknown,
            };
            (Fragment { segment: digit(0), position: digit(2) }, found)
        });
        let found = assess(&metadata, presence, &probes.collect());
        let shown = |fragment: &Fragment, sign: &str| format!("{sign}{}.{}", fragment.segment, fragment.position);
        let mut all: Vec<String> = Vec::new();
        all.extend(
            found
                .repairs
                .iter()
                .map(|(fragment, repair)| shown(fragment, if *repair == Repair::Refill { "~" } else { "!" })),
        );
        all.extend(found.uncertain.iter().map(|fragment| shown(fragment, "?")));
        all.extend(found.is_open_with_lost_bookies.then(|| "open".to_owned()));
        assert_eq!(all.join(" "), expected, "{text}");
        assert_eq!(found.is_complete(), expected.is_empty());
    };
    check("3/2/2 closed@5 0=abc", "", "");
    check("3/2/2 closed@5 0=abr", "", "");
    check("3/2/2 closed@5 0=axc", "", "!0.1");
    check("3/2/2 closed@5 0=axy", "", "!0.1 !0.2");
    // A lost bookie is replaced even in an empty fragment, so that the metadata does not name it forever.
    check("2/2/2 closed@-1 0=ax", "", "!0.1");
    check("2/2/2 closed@5 0=ax 3=xb", "", "!0.1 !1.0");
    check("3/2/2 closed@5 0=abr", "0.0L 0.1D 0.2L", "~0.0 !0.1 !0.2");
    check("3/2/2 closed@5 0=axr", "0.0U 0.2U", "!0.1 ?0.0 ?0.2");
    // A segment that is still being written or recovered is not repaired.
    check("2/2/2 open 0=ab", "", "");
    check("2/2/2 open 0=ar", "", "");
    check("2/2/2 open 0=ax", "", "open");
    check("2/2/2 recovering 0=ax", "", "open");
    check("2/2/2 open 0=ax 4=ab", "", "!0.1");
    check("2/2/2 open 0=ax 4=ay", "", "!0.1 open");
}

#[test]
fn metadata_after_takeovers() {
    let takeover = |segment_at: i64, position, from: &str, to: &str| Takeover {
        segment_at: EntryId(segment_at),
        position,
        from: from.into(),
        to: to.into(),
    };
    let before = ledger("2/2/2 closed@9 0=ax 4=xb");
    let both = [takeover(0, 1, "x", "c"), takeover(4, 0, "x", "d")];
    assert_eq!(with_takeovers(&before, &both), Some(ledger("2/2/2 closed@9 0=ac 4=db")));
    // Another client changed the metadata first.
    assert_eq!(with_takeovers(&ledger("2/2/2 closed@9 0=ac 4=xb"), &both), None);
    assert_eq!(with_takeovers(&ledger("2/2/2 closed@9 0=ax"), &both), None);
    // A bookie never appears twice in one ensemble.
    assert_eq!(with_takeovers(&ledger("2/2/2 closed@9 0=cx 4=xb"), &both), None);
}
