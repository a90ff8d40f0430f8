//! The simulated driver of the product's ledger writer: performs its effects and feeds it the responses.

use std::collections::VecDeque;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddSink, EntryId, LedgerId};
use ledger::{
    AddError, LedgerWriter, Ledgers, NewAdd, NewLedger, Seats, Succession, Successor, Vacancies, WriterEffect,
    WriterEvent,
};
use parking_lot::Mutex;

use super::planted::Planted;
use super::scene::Scene;
use crate::broken::promise;

/// The bookies' responses to all writers. Clones share the same queue.
#[derive(Clone, Default)]
pub(super) struct Post(Arc<Mutex<VecDeque<(usize, AddDone)>>>);

impl Post {
    /// Returns the next response with the number of its ledger in the plan.
    pub(super) fn next(&self) -> Option<(usize, AddDone)> {
        self.0.lock().pop_front()
    }
}

/// Puts the responses for one writer into the shared queue.
struct Inbox {
    post: Post,
    ledger: usize,
}

impl AddSink for Inbox {
    fn added(&self, done: Vec<AddDone>) {
        self.post.0.lock().extend(done.into_iter().map(|done| (self.ledger, done)));
    }
}

/// The driver of one ledger that is being written.
pub(super) struct Writing {
    pub(super) client: usize,
    pub(super) ledgers: Arc<Ledgers>,
    writer: LedgerWriter,
    seats: Seats,
    inbox: Arc<dyn AddSink>,
    scene: Scene,
    planted: Option<Planted>,
}

/// An action that the history has to perform for a writer.
pub(super) enum Wish {
    /// Check that enough bookies store this newly confirmed entry.
    Check(EntryId),
    Seal {
        last_entry: EntryId,
        length: u64,
    },
    Replace(Vacancies),
}

impl Writing {
    /// Creates the driver. `number` is the ledger's number in the plan.
    pub(super) fn new(
        (client, number): (usize, usize),
        ledgers: Arc<Ledgers>,
        NewLedger { writer, seats }: NewLedger,
        (scene, post, planted): (Scene, &Post, Option<Planted>),
    ) -> Writing {
        let inbox = Arc::new(Inbox { post: post.clone(), ledger: number });
        Writing { client, ledgers, writer, seats, inbox, scene, planted }
    }

    pub(super) fn ledger(&self) -> LedgerId {
        self.writer.ledger()
    }

    /// Returns whether the writer has failed ensemble slots, for which replacement bookies must be sought again later.
    pub(super) fn has_vacancies(&self) -> bool {
        self.writer.has_vacancies() && !self.writer.is_fenced()
    }

    pub(super) fn add(&mut self, bytes: usize) -> Vec<Wish> {
        if !self.writer.is_open() {
            return Vec::new();
        }
        let ledger = self.writer.ledger();
        let payload = self.scene.promises(|promises| Ok(promises.new_entry(ledger, bytes)));
        let payload_crc = crc32c::crc32c(&payload);
        let mut out = Vec::new();
        let added = self.writer.add(NewAdd { prefix: &[], payload, payload_crc, owner: 0 }, &mut out);
        self.scene.tell(|| format!("client {} adds to ledger {ledger}: {added:?}", self.client));
        self.perform(out)
    }

    pub(super) fn answered(&mut self, done: AddDone) -> Vec<Wish> {
        if let (Some(Planted::ConfirmsTooEarly), Ok(_)) = (self.planted, &done.result) {
            let everybody = self.seats.ensemble().iter().map(|seat| AddDone { seat: *seat, ..done.clone() });
            return everybody.collect::<Vec<_>>().into_iter().flat_map(|done| self.hear(done.into())).collect();
        }
        self.hear(done.into())
    }

    pub(super) fn succeeded(&mut self, succession: Succession) -> Vec<Wish> {
        self.scene.tell(|| {
            format!("client {}: replacement bookies for ledger {}: {succession:?}", self.client, self.ledger())
        });
        match &succession {
            Succession::Superseded => self.scene.count("too late to replace a bookie"),
            Succession::Found(successors) if successors.is_empty() => self.scene.count("nobody takes over"),
            Succession::Found(successors) => {
                let before = self.seats.ensemble();
                let is_back = |new: &Successor| *self.seats.bookie(before[new.position]) == new.bookie;
                self.scene.count(if successors.iter().any(is_back) { "bookie came back" } else { "bookie replaced" });
            }
        }
        let event = self.seats.take(succession);
        self.hear(event)
    }

    pub(super) fn hear(&mut self, event: WriterEvent) -> Vec<Wish> {
        let was_fenced = self.writer.is_fenced();
        let mut out = Vec::new();
        self.writer.on_event(event, &mut out);
        let confirms = out.iter().any(|effect| matches!(effect, WriterEffect::Confirmed { .. }));
        let ledger = self.writer.ledger();
        self.scene.promises(|_| {
            promise!(!was_fenced || !confirms, "the fenced writer of ledger {ledger} confirms an entry");
            Ok(())
        });
        self.perform(out)
    }

    fn perform(&mut self, effects: Vec<WriterEffect>) -> Vec<Wish> {
        let (ledger, client) = (self.writer.ledger(), self.client);
        let mut wishes = Vec::new();
        for effect in effects {
            match effect {
                WriterEffect::Send(op) => self.seats.at(op.seat).add(op, &self.inbox),
                WriterEffect::Confirmed { entry, .. } => {
                    self.scene.tell(|| format!("client {client}: entry {entry} of ledger {ledger} is confirmed"));
                    self.scene.promises(|promises| promises.confirmed(ledger, entry));
                    self.scene.count("confirmed");
                    wishes.push(Wish::Check(entry));
                }
                WriterEffect::Failed { error, .. } => {
                    self.scene.tell(|| format!("client {client}: {error}"));
                    match error {
                        AddError::Fenced { .. } => self.scene.count("add fenced"),
                        AddError::OutcomeUnknown { .. } => self.scene.count("add of unknown outcome"),
                    }
                }
                WriterEffect::ChangeEnsemble(change) => {
                    self.scene.tell(|| {
                        format!("client {client} looks for replacement bookies for ledger {ledger}: {change:?}")
                    });
                    wishes.push(Wish::Replace(self.seats.vacancies(&change)));
                }
                WriterEffect::TellLac(_) => unreachable!("the simulation never requests an explicit LAC"),
                WriterEffect::Seal { last_entry, length } => wishes.push(Wish::Seal { last_entry, length }),
            }
        }
        wishes
    }
}
