//! Decommissions a bookie in single steps, for callers that cannot wait. Each step starts from the metadata alone, so
//! any process can take the next one.

use std::pin::pin;

use bookkeeper_proto::{BookieId, EntryId, LedgerMetadata, LedgerState, Segment};
use futures_util::{StreamExt, TryStreamExt, stream};
use ledger::Quorums;

use super::{Decommission, DecommissionError};
use crate::catalog::{BATCHED_READS, Registered};
use crate::fragments::Presence;

/// How far a bookie is from being decommissioned.
#[derive(Debug)]
pub struct Survey {
    pub is_running: bool,
    /// The ledgers that name the bookie, or are marked as under-replicated because of it.
    pub ledgers_left: usize,
    /// Why these ledgers would not be copied once the bookie has stopped.
    pub obstacles: Vec<DecommissionError>,
}

/// What a ledger needs before it can do without a bookie, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Nothing,
    Copy,
    /// There is no writable bookie to copy to.
    SpareBookie,
    /// There may be no other running bookie to copy from.
    ThisBookie,
}

impl Decommission {
    /// Reads the metadata of all ledgers, and changes nothing.
    ///
    /// # Errors
    /// Also fails if the metadata of one ledger cannot be parsed, because that ledger may name the bookie.
    pub async fn survey(&self) -> Result<Survey, DecommissionError> {
        let (bookie, registered) = (|| self.bookie.clone(), self.catalog.registered().await?);
        let reads = stream::iter(self.catalog.ledgers().await?).map(|ledger| self.catalog.find(ledger));
        let mut ledgers = pin!(reads.buffered(BATCHED_READS));
        let (mut named, mut without_spare, mut without_copy) = (0, 0, 0);
        while let Some(found) = ledgers.try_next().await? {
            let need = found.map_or(Need::Nothing, |found| need(&found.metadata, &self.bookie, &registered));
            named += usize::from(need != Need::Nothing);
            without_spare += usize::from(need == Need::SpareBookie);
            without_copy += usize::from(need == Need::ThisBookie);
        }
        let ledgers_left = named.max(self.marked().await?);
        let mut obstacles = Vec::new();
        if without_copy > 0 {
            obstacles.push(DecommissionError::OnlyCopy { bookie: bookie(), ledgers: without_copy });
        }
        if without_spare > 0 {
            obstacles.push(DecommissionError::TooFewBookies { bookie: bookie(), ledgers: without_spare });
        }
        if ledgers_left > 0 && !self.nodes.is_enabled().await? {
            obstacles.push(DecommissionError::Disabled { bookie: bookie() });
        } else if ledgers_left > 0 && self.nodes.auditor().await?.is_none() {
            obstacles.push(DecommissionError::NoAuditor);
        }
        // A bookie that ran at either end of the scan may have been given a ledger that the scan has missed.
        let at_end = self.catalog.registered().await?;
        let is_running = [registered, at_end].iter().any(|all| all.presence(&self.bookie) != Presence::Gone);
        Ok(Survey { is_running, ledgers_left, obstacles })
    }

    /// Makes auto-recovery copy the bookie's ledgers now, or deletes its cookie if none is left. Returns their number.
    ///
    /// # Errors
    /// Nothing is changed if the bookie is running or the survey finds an obstacle.
    pub async fn advance(&self) -> Result<usize, DecommissionError> {
        let survey = self.survey().await?;
        // Obstacles come first, because the operator must not stop the bookie while there is one.
        if let Some(obstacle) = survey.obstacles.into_iter().next() {
            return Err(obstacle);
        }
        if survey.is_running {
            return Err(DecommissionError::StillRunning { bookie: self.bookie.clone() });
        }
        match survey.ledgers_left {
            0 => self.nodes.delete_if_exists(&self.catalog.root.cookie(&self.bookie)).await?,
            _ => self.nodes.trigger_audit().await?,
        }
        Ok(survey.ledgers_left)
    }
}

fn need(metadata: &LedgerMetadata, leaving: &BookieId, registered: &Registered) -> Need {
    let stays = |bookie: &BookieId| bookie != leaving && registered.presence(bookie) != Presence::Gone;
    let is_closed = matches!(metadata.state, LedgerState::Closed { .. });
    let of_segment = |(index, Segment { bookies: ensemble, .. }): (usize, &Segment)| {
        let Some(quorums) = Quorums::of(metadata) else { return Need::ThisBookie };
        // The last entries of an open ledger may be on an ack quorum only, so its end cannot be found without one.
        let copies = if is_closed || index + 1 < metadata.segments.len() { quorums.write() } else { quorums.ack() };
        let has_no_other_copy = |entry: usize| {
            let holders = quorums.write_set(EntryId(entry as i64)).filter_map(|position| ensemble.get(position));
            holders.clone().any(|holder| holder == leaving) && holders.filter(|holder| !stays(holder)).count() >= copies
        };
        let vacant = ensemble.iter().filter(|bookie| !stays(bookie)).count();
        let spare = registered.writable.iter().filter(|bookie| !ensemble.contains(bookie)).count();
        if (0..ensemble.len()).any(has_no_other_copy) {
            Need::ThisBookie
        } else if spare < vacant {
            Need::SpareBookie
        } else {
            Need::Copy
        }
    };
    let segments = metadata.segments.iter().enumerate();
    segments.filter(|(_, segment)| segment.bookies.contains(leaving)).map(of_segment).max().unwrap_or(Need::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(ensembles: &str, write_quorum: u32, running: [&str; 2], expected: Need) {
        check_in(LedgerState::Open, ensembles, [write_quorum; 2], running, expected);
    }

    /// Each letter is a bookie, and `x` leaves. Spaces separate the ensembles.
    fn check_in(state: LedgerState, ensembles: &str, quorums: [u32; 2], running: [&str; 2], expected: Need) {
        let [write_quorum, ack_quorum] = quorums;
        let ids = |letters: &str| letters.chars().map(|letter| BookieId(letter.to_string())).collect::<Vec<_>>();
        let segment = |(first, letters)| Segment { first_entry: EntryId(first), bookies: ids(letters) };
        let segments: Vec<Segment> = (0..).zip(ensembles.split(' ')).map(segment).collect();
        let metadata = LedgerMetadata {
            ensemble_size: segments[0].bookies.len() as u32,
            write_quorum,
            ack_quorum,
            state,
            segments,
            digest: None,
            password: None,
            created_ms: None,
            custom: Vec::new(),
            creator_token: None,
        };
        let [writable, read_only] = running.map(|letters| ids(letters).into_iter().collect());
        let registered = Registered { writable, read_only };
        assert_eq!(need(&metadata, &"x".into(), &registered), expected, "{ensembles} {registered:?}");
    }

    #[test]
    fn a_ledger_needs_a_bookie_to_copy_from_and_one_to_copy_to() {
        check("ab", 2, ["", ""], Need::Nothing);
        check("ax", 2, ["ab", ""], Need::Copy);
        check("ax", 2, ["bx", "a"], Need::Copy);
        check("ax", 2, ["ax", ""], Need::SpareBookie);
        check("ax", 2, ["a", "b"], Need::SpareBookie);
        check("abx", 3, ["ac", ""], Need::SpareBookie);
        check("x", 1, ["abx", ""], Need::ThisBookie);
        check("ax", 1, ["ab", ""], Need::ThisBookie);
        // Every third entry is on `b` and `x` only.
        check("abx", 2, ["acd", ""], Need::ThisBookie);
        check("abcx", 2, ["acde", ""], Need::Copy);
        check("ax bx ac", 2, ["ac", ""], Need::ThisBookie);
    }

    #[test]
    fn an_open_ledger_cannot_do_without_an_ack_quorum() {
        let (open, closed) = (|| LedgerState::Open, LedgerState::Closed { last_entry: EntryId(9), length: 9 });
        check_in(open(), "ax", [2, 1], ["abx", ""], Need::ThisBookie);
        check_in(open(), "ax ab", [2, 1], ["abx", ""], Need::Copy);
        check_in(closed, "ax", [2, 1], ["abx", ""], Need::Copy);
        check_in(open(), "abx", [3, 2], ["abc", ""], Need::Copy);
        check_in(open(), "abx", [3, 2], ["acd", ""], Need::ThisBookie);
    }
}
