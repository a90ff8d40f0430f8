//! The state machine of ledger recovery. Its driver is in `recover`.
//!
//! An entry's *write set* is the bookies of the ensemble to which it is written. The LAC (last add confirmed) is the
//! highest entry id that the writer had confirmed. A *segment* is a range of entries that share one ensemble.

use bookkeeper_proto::{
    AddOp, BookieError, Digester, EnsembleSlotId, EntryBuf, EntryError, EntryId, EntryView, Fenced, LedgerId, MasterKey,
};
use bytes::Bytes;

use crate::Quorums;

#[cfg(test)]
mod tests;

/// Finds the end of a ledger whose writer is gone, so that nothing that may have been acknowledged is lost.
///
/// Recovery fences the bookies of the last ensemble until the writer can no longer reach an ack quorum, takes the
/// highest LAC that they know, and reads forward from there. An entry that one bookie still holds is written to the
/// bookies of its write set that have not returned it (with the recovery flag, since they are fenced). The ledger ends
/// before the first entry that can never have been acknowledged: more than `write - ack` bookies of its write set prove
/// that they do not hold it. Any other response proves nothing; recovery then fails and may be retried.
///
/// That rule alone would fail forever if all bookies that held an entry have lost it. Such an entry stays in the
/// ledger, so that readers learn of the loss and its id is not considered unused. If it is unknown whether, or how
/// many, entries were lost after the last one, a single lost entry represents them.
///
/// Recovery proceeds as soon as it has enough responses. Otherwise a bookie that hangs, or whose machine is gone, would
/// cost one timeout per entry.
///
/// If too few bookies accept an entry, those that failed are replaced from that entry on. Replacement bookies are
/// written to but never read, because the writer did not know them.
///
/// Entries are copied byte for byte, so that all replicas stay identical. Source: BookKeeper protocol, "Ledger
/// recovery".
pub struct Recovery {
    ledger: LedgerId,
    key: MasterKey,
    digester: Digester,
    quorums: Quorums,
    stage: Stage,
    /// The highest entry known to be in the ledger.
    last: EntryId,
    /// Whether entry `last` may never have existed.
    is_in_doubt: bool,
    /// An entry and the ledger's length up to that entry, taken from a header with a valid digest.
    known_length: (EntryId, u64),
    /// For each position, whether the bookie is known to refuse further adds from the writer.
    is_fenced: Vec<bool>,
    /// For each position, whether the bookie was replaced, so that the entries it holds no longer count towards an ack
    /// quorum.
    is_replaced: Vec<bool>,
}

/// The step that the recovery is in.
enum Stage {
    /// Fencing the last ensemble. Holds one answer per bookie.
    Fencing(Vec<Answer>),
    /// Reading the entry after `last` from its whole write set. Holds one answer per bookie of the ensemble.
    Reading(Vec<Answer>),
    /// Writing an entry to the bookies of its write set that have not returned it.
    Rewriting {
        found: EntryView,
        answers: Vec<Answer>,
    },
    /// Too few bookies accepted the entry; waiting for a replacement for `bookie`.
    Replacing {
        found: EntryView,
        answers: Vec<Answer>,
        bookie: usize,
    },
    /// The end is known; reading the last entry, whose header has the ledger's length. If that entry is lost, the one
    /// before it is read.
    Measuring {
        entry: EntryId,
        answers: Vec<Answer>,
    },
    Finished,
}

/// One bookie's response in the current stage.
#[derive(Clone)]
enum Answer {
    /// The bookie has not answered yet, or was not asked.
    None,
    /// The bookie is fenced.
    Fenced,
    /// The bookie holds the entry.
    Holds(EntryView),
    /// The bookie proved that it does not hold the entry and, being fenced, never will.
    Lacks(RecoveryError),
    /// The request failed, or its response proves nothing.
    Failed(RecoveryError),
    /// The bookie did not accept the entry, and no replacement was found.
    Unreplaced(RecoveryError),
}

/// The result of a [`RecoveryEffect`]. `bookie` is a position in the ensemble.
#[derive(Clone, Debug)]
pub enum RecoveryEvent {
    Fenced {
        bookie: usize,
        result: Result<Fenced, BookieError>,
    },
    Read {
        bookie: usize,
        entry: EntryId,
        result: Result<Bytes, BookieError>,
    },
    Added {
        bookie: usize,
        entry: EntryId,
        result: Result<(), BookieError>,
    },
    /// The result of [`RecoveryEffect::Replace`]: whether a replacement bookie receives the adds for that position from
    /// now on.
    Replaced {
        bookie: usize,
        is_found: bool,
    },
}

/// An action that the driver of a [`Recovery`] must perform. `bookie` is a position in the ensemble.
#[derive(Clone, Debug)]
pub enum RecoveryEffect {
    Fence {
        bookie: usize,
        key: MasterKey,
    },
    Read {
        bookie: usize,
        entry: EntryId,
        /// If set, fence the bookie with this key first, and report a failure to fence as the result of the read. An
        /// unfenced bookie that lacks the entry could still acknowledge it later.
        fence: Option<MasterKey>,
    },
    /// Find a replacement bookie for the entries from `entry` on. [`RecoveryEffect::Add`] then goes to the replacement;
    /// reads and fences still go to the bookie that the writer knew.
    Replace {
        bookie: usize,
        entry: EntryId,
    },
    Add {
        bookie: usize,
        op: AddOp,
    },
    /// Report that this entry of the ledger is lost, or may be.
    Lost {
        entry: EntryId,
        source: RecoveryError,
    },
    /// Close the ledger by compare-and-set. If another client has already closed it, that client's result stands.
    Close {
        last_entry: EntryId,
        length: u64,
    },
    Fail(RecoveryError),
}

/// Why the end of a ledger could not be found. The bookies that answered are fenced, but the ledger stays open.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("bookie {bookie} of the ensemble cannot be fenced")]
    Fence { bookie: usize, source: BookieError },
    #[error("bookie {bookie} of the ensemble neither returns entry {entry} nor proves its absence")]
    Read { bookie: usize, entry: EntryId, source: BookieError },
    #[error("bookie {bookie} of the ensemble returned a wrong entry")]
    BadEntry { bookie: usize, source: EntryError },
    #[error("bookie {bookie} of the ensemble did not accept recovered entry {entry}")]
    Rewrite { bookie: usize, entry: EntryId, source: BookieError },
}

impl Recovery {
    /// Starts the recovery of a ledger whose metadata says "in recovery", so that its writer can no longer change the
    /// ensemble.
    pub fn new(
        ledger: LedgerId,
        quorums: Quorums,
        last_segment_first_entry: EntryId,
        digester: Digester,
        key: MasterKey,
        out: &mut Vec<RecoveryEffect>,
    ) -> Recovery {
        out.extend((0..quorums.ensemble()).map(|bookie| RecoveryEffect::Fence { bookie, key }));
        Recovery {
            ledger,
            key,
            digester,
            quorums,
            stage: Stage::Fencing(vec![Answer::None; quorums.ensemble()]),
            // A new ensemble starts right after the LAC, so every entry before the last segment is confirmed.
            last: last_segment_first_entry.previous(),
            is_in_doubt: false,
            known_length: (EntryId::NONE, 0),
            is_fenced: vec![false; quorums.ensemble()],
            is_replaced: vec![false; quorums.ensemble()],
        }
    }

    /// Advances the recovery and appends the resulting effects to `out`. Responses to requests of an earlier stage are
    /// ignored.
    pub fn on_event(&mut self, event: RecoveryEvent, out: &mut Vec<RecoveryEffect>) {
        match (&mut self.stage, event) {
            (Stage::Fencing(answers), RecoveryEvent::Fenced { bookie, result }) => {
                let checked = match result {
                    Ok(fenced) => check_fenced(self.ledger, &self.digester, bookie, fenced),
                    Err(source) => Err(RecoveryError::Fence { bookie, source }),
                };
                answers[bookie] = match checked {
                    Ok((last_confirmed, last_header)) => {
                        self.last = self.last.max(last_confirmed);
                        if let Some((entry, length)) = last_header.filter(|(entry, _)| *entry > self.known_length.0) {
                            self.known_length = (entry, length);
                        }
                        self.is_fenced[bookie] = true;
                        Answer::Fenced
                    }
                    Err(error) => Answer::Failed(error),
                };
                if is_writer_fenced(answers, self.quorums) {
                    self.read_next(out);
                } else if answers.iter().all(Answer::is_final) {
                    let error = first_failure(answers);
                    self.finish(RecoveryEffect::Fail(error), out);
                }
            }
            (Stage::Reading(answers), RecoveryEvent::Read { bookie, entry, result }) if entry == self.last.next() => {
                let answer = check_read(self.ledger, &self.digester, bookie, entry, result);
                // A bookie that answered the read was fenced before it.
                self.is_fenced[bookie] |= matches!(answer, Answer::Holds(_) | Answer::Lacks(_));
                if let Answer::Holds(found) = answer {
                    return self.rewrite(found, bookie, out);
                }
                answers[bookie] = answer;
                let mut write_set = self.quorums.write_set(entry);
                let absent = write_set.clone().filter(|member| matches!(answers[*member], Answer::Lacks(_))).count();
                if absent > self.quorums.write() - self.quorums.ack() {
                    self.end(out);
                } else if write_set.all(|member| answers[member].is_final()) {
                    let source = first_failure(answers);
                    match loss_in(answers) {
                        Loss::None => self.finish(RecoveryEffect::Fail(source), out),
                        // The previous entry was in doubt too, and already represents the possible loss.
                        Loss::Possible if self.is_in_doubt => self.end(out),
                        loss => {
                            out.push(RecoveryEffect::Lost { entry, source });
                            self.last = entry;
                            self.is_in_doubt = loss == Loss::Possible;
                            self.read_next(out);
                        }
                    }
                }
            }
            // A late response to the read: a bookie that already holds the entry counts even if it does not accept the
            // add.
            (Stage::Rewriting { found, answers }, RecoveryEvent::Read { bookie, entry, result })
                if entry == found.header.entry && !self.is_replaced[bookie] =>
            {
                let answer = check_read(self.ledger, &self.digester, bookie, entry, result);
                if answer.held().is_some() {
                    answers[bookie] = answer;
                    let (found, answers) = (found.clone(), std::mem::take(answers));
                    self.check_rewrite(found, answers, out);
                }
            }
            (Stage::Rewriting { found, answers }, RecoveryEvent::Added { bookie, entry, result })
                if entry == found.header.entry =>
            {
                match result {
                    Ok(()) => answers[bookie] = Answer::Holds(found.clone()),
                    Err(_) if answers[bookie].held().is_some() => {}
                    Err(source) => answers[bookie] = Answer::Failed(RecoveryError::Rewrite { bookie, entry, source }),
                }
                let (found, answers) = (found.clone(), std::mem::take(answers));
                self.check_rewrite(found, answers, out);
            }
            (Stage::Replacing { found, answers, bookie: asked }, RecoveryEvent::Replaced { bookie, is_found })
                if bookie == *asked =>
            {
                let (found, mut answers) = (found.clone(), std::mem::take(answers));
                let before = std::mem::replace(&mut answers[bookie], Answer::None);
                if is_found {
                    self.is_replaced[bookie] = true;
                    out.push(RecoveryEffect::Add { bookie, op: self.recovery_add(&found) });
                    self.stage = Stage::Rewriting { found, answers };
                } else if let Answer::Failed(error) = before {
                    answers[bookie] = Answer::Unreplaced(error);
                    self.check_rewrite(found, answers, out);
                }
            }
            (Stage::Measuring { entry: asked, answers }, RecoveryEvent::Read { bookie, entry, result })
                if entry == *asked =>
            {
                answers[bookie] = check_read(self.ledger, &self.digester, bookie, entry, result);
                let write_set = self.quorums.write_set(entry);
                if let Some(view) = answers[bookie].held() {
                    let length = view.header.length;
                    self.finish(RecoveryEffect::Close { last_entry: self.last, length }, out);
                } else if write_set.clone().all(|member| answers[member].is_final()) {
                    // Even a proof of absence is no answer here: the entry was confirmed once.
                    match loss_in(answers) {
                        Loss::None => {
                            let error = first_failure(answers);
                            self.finish(RecoveryEffect::Fail(error), out);
                        }
                        Loss::Certain | Loss::Possible => self.measure(entry.previous(), out),
                    }
                }
            }
            // These responses arrive after the decision for which they were requested.
            (
                Stage::Fencing(_)
                | Stage::Reading(_)
                | Stage::Rewriting { .. }
                | Stage::Replacing { .. }
                | Stage::Measuring { .. }
                | Stage::Finished,
                RecoveryEvent::Fenced { .. }
                | RecoveryEvent::Read { .. }
                | RecoveryEvent::Added { .. }
                | RecoveryEvent::Replaced { .. },
            ) => {}
        }
    }

    fn read_next(&mut self, out: &mut Vec<RecoveryEffect>) {
        let entry = self.last.next();
        self.stage = Stage::Reading(vec![Answer::None; self.quorums.ensemble()]);
        self.read(entry, out);
    }

    /// Starts writing an entry that `holder` returned to the rest of its write set.
    fn rewrite(&mut self, found: EntryView, holder: usize, out: &mut Vec<RecoveryEffect>) {
        let mut answers = vec![Answer::None; self.quorums.ensemble()];
        if !self.is_replaced[holder] {
            answers[holder] = Answer::Holds(found.clone());
        }
        for bookie in self.quorums.write_set(found.header.entry).filter(|member| answers[*member].held().is_none()) {
            out.push(RecoveryEffect::Add { bookie, op: self.recovery_add(&found) });
        }
        self.check_rewrite(found, answers, out);
    }

    /// Advances if an ack quorum holds the entry. Otherwise waits for all responses, then replaces a failed bookie or
    /// fails.
    fn check_rewrite(&mut self, found: EntryView, answers: Vec<Answer>, out: &mut Vec<RecoveryEffect>) {
        let entry = found.header.entry;
        let mut write_set = self.quorums.write_set(entry);
        let holders = write_set.clone().filter(|member| answers[*member].held().is_some()).count();
        if holders >= self.quorums.ack() {
            self.advance(&found, out);
        } else if write_set.clone().any(|member| !answers[member].is_final()) {
            self.stage = Stage::Rewriting { found, answers };
        } else if let Some(bookie) = write_set.find(|member| matches!(answers[*member], Answer::Failed(_))) {
            self.stage = Stage::Replacing { found, answers, bookie };
            out.push(RecoveryEffect::Replace { bookie, entry });
        } else {
            let error = first_failure(&answers);
            self.finish(RecoveryEffect::Fail(error), out);
        }
    }

    /// Accepts an entry as part of the ledger and reads the next one.
    fn advance(&mut self, found: &EntryView, out: &mut Vec<RecoveryEffect>) {
        assert_eq!(found.header.entry, self.last.next(), "recovery of ledger {} leaves a gap", self.ledger);
        self.last = found.header.entry;
        self.is_in_doubt = false;
        self.known_length = (self.last, found.header.length);
        self.read_next(out);
    }

    /// Finishes the recovery once it is certain that no entry follows `last`.
    fn end(&mut self, out: &mut Vec<RecoveryEffect>) {
        self.measure(self.last, out);
    }

    /// Determines the ledger's length up to `entry`, the last entry that may be readable.
    fn measure(&mut self, entry: EntryId, out: &mut Vec<RecoveryEffect>) {
        let length = match entry {
            // A bookie may hold a later entry, whose predecessor was refused; an empty ledger has no entry to measure.
            EntryId::NONE => 0,
            _ if entry == self.known_length.0 => self.known_length.1,
            _ => {
                self.stage = Stage::Measuring { entry, answers: vec![Answer::None; self.quorums.ensemble()] };
                return self.read(entry, out);
            }
        };
        self.finish(RecoveryEffect::Close { last_entry: self.last, length }, out);
    }

    /// Reads the entry from its whole write set.
    fn read(&self, entry: EntryId, out: &mut Vec<RecoveryEffect>) {
        for bookie in self.quorums.write_set(entry) {
            let fence = (!self.is_fenced[bookie]).then_some(self.key);
            out.push(RecoveryEffect::Read { bookie, entry, fence });
        }
    }

    fn finish(&mut self, effect: RecoveryEffect, out: &mut Vec<RecoveryEffect>) {
        self.stage = Stage::Finished;
        out.push(effect);
    }

    fn recovery_add(&self, found: &EntryView) -> AddOp {
        let mut bytes = EntryBuf::verbatim(found.bytes().clone()).expect("a parsed entry has a header");
        // Until the ledger is closed, it can be neither read nor trimmed.
        bytes.set_uses_reserve(true);
        let (ledger, entry) = (self.ledger, found.header.entry);
        AddOp { ledger, entry, key: self.key, recovery: true, bytes, owner: 0, slot: EnsembleSlotId(0) }
    }
}

impl Answer {
    fn is_final(&self) -> bool {
        !matches!(self, Answer::None)
    }

    fn held(&self) -> Option<&EntryView> {
        match self {
            Answer::Holds(view) => Some(view),
            Answer::None | Answer::Fenced | Answer::Lacks(_) | Answer::Failed(_) | Answer::Unreplaced(_) => None,
        }
    }
}

/// Whether no ack quorum is left among the unfenced bookies: every write set has fewer than `ack` of them. (A bookie
/// that merely reports an unknown ledger is not fenced.)
fn is_writer_fenced(answers: &[Answer], quorums: Quorums) -> bool {
    (0..quorums.ensemble()).all(|start| {
        let write_set = quorums.write_set(EntryId(start as i64));
        write_set.filter(|bookie| !matches!(answers[*bookie], Answer::Fenced)).count() < quorums.ack()
    })
}

/// Verifies a fence response. Returns the bookie's LAC, and the id and ledger length of its last entry.
fn check_fenced(
    ledger: LedgerId,
    digester: &Digester,
    bookie: usize,
    fenced: Fenced,
) -> Result<(EntryId, Option<(EntryId, u64)>), RecoveryError> {
    let Some(bytes) = fenced.last_entry else { return Ok((fenced.last_add_confirmed, None)) };
    let bad_entry = |source| RecoveryError::BadEntry { bookie, source };
    let view = EntryView::parse(bytes, digester.digest_type()).map_err(bad_entry)?;
    let header = view.header;
    view.check_identity(ledger, header.entry).map_err(bad_entry)?;
    view.check_digest(digester).map_err(bad_entry)?;
    Ok((fenced.last_add_confirmed.max(header.last_add_confirmed), Some((header.entry, header.length))))
}

fn check_read(
    ledger: LedgerId,
    digester: &Digester,
    bookie: usize,
    entry: EntryId,
    result: Result<Bytes, BookieError>,
) -> Answer {
    let bytes = match result {
        Ok(bytes) => bytes,
        Err(source) if source.proves_absence() => return Answer::Lacks(RecoveryError::Read { bookie, entry, source }),
        Err(source) => return Answer::Failed(RecoveryError::Read { bookie, entry, source }),
    };
    let checked = EntryView::parse(bytes, digester.digest_type()).and_then(|view| {
        view.check_identity(ledger, entry)?;
        view.check_digest(digester)?;
        Ok(view)
    });
    match checked {
        Ok(view) => Answer::Holds(view),
        Err(source) => Answer::Failed(RecoveryError::BadEntry { bookie, source }),
    }
}

/// Whether an entry that no bookie returned was lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// No loss is known: a bookie may still have the entry.
    None,
    /// The entry may have existed, and this can never be determined.
    Possible,
    Certain,
}

fn loss_in(answers: &[Answer]) -> Loss {
    let mut loss = Loss::None;
    for answer in answers {
        match answer {
            Answer::Failed(RecoveryError::Read { source: BookieError::Corrupt { .. }, .. }) => loss = Loss::Certain,
            Answer::Failed(RecoveryError::Read { source: BookieError::InDoubt { .. }, .. }) if loss == Loss::None => {
                loss = Loss::Possible;
            }
            Answer::Failed(RecoveryError::Read { source: BookieError::InDoubt { .. }, .. }) => {}
            Answer::Failed(_) | Answer::Unreplaced(_) => return Loss::None,
            Answer::None | Answer::Fenced | Answer::Holds(_) | Answer::Lacks(_) => {}
        }
    }
    loss
}

/// Picks the error to report when the responses were not sufficient. A failure is preferred to an absence.
fn first_failure(answers: &[Answer]) -> RecoveryError {
    let failed = answers.iter().find_map(|answer| match answer {
        Answer::Failed(error) | Answer::Unreplaced(error) => Some(error),
        Answer::None | Answer::Fenced | Answer::Holds(_) | Answer::Lacks(_) => None,
    });
    let lacks = answers.iter().find_map(|answer| match answer {
        Answer::Lacks(error) => Some(error),
        Answer::None | Answer::Fenced | Answer::Holds(_) | Answer::Failed(_) | Answer::Unreplaced(_) => None,
    });
    failed.or(lacks).cloned().expect("insufficient responses include at least one failure or absence")
}
