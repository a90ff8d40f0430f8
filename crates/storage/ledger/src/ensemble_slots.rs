//! Maps the ensemble slots of a ledger that is being written to bookies.
//!
//! A position is an index in the ensemble. A slot identifies one bookie's tenure at a position: a replacement gets a
//! new slot, so that late responses from its predecessor are not attributed to it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bookkeeper_proto::label::{Label, LabelKey};
use bookkeeper_proto::{BookieId, EnsembleSlotId, EntryId, LedgerId};

use crate::ledgers::Layout;
use crate::placement::Groups;
use crate::{
    BookieAccess, Bookies, ChangeReason, EnsembleChange, ExplicitLac, LacBroadcast, Lag, Quorums, WriterEvent,
};

/// A writer waits for bookies in at most this many ensemble changes without confirming an entry. A bookie that accepts
/// connections and fails every add would otherwise be put back for ever.
const MAX_FRUITLESS_WAITS: u8 = 8;

/// The current and former bookies in the ensemble of a ledger that is being written, with access to each.
pub struct EnsembleSlots {
    ledger: LedgerId,
    quorums: Quorums,
    pub(crate) label_key: Option<Arc<LabelKey>>,
    /// See [`Label::wanted_replicas`].
    pub(crate) wanted_replicas: u32,
    /// Whether the ledger was created for the [reserve](crate::reserve).
    pub(crate) uses_reserve: bool,
    /// The ledger's isolation groups. They are kept here so that an unsuccessful search for replacements, which every
    /// ledger repeats while a bookie is down, does not read the metadata store.
    groups: Option<Box<Groups>>,
    /// The bookie of each slot, indexed by slot id. Former bookies keep their slots.
    bookies_by_slot: Vec<(BookieId, Arc<dyn BookieAccess>)>,
    /// The current slot of each position in the ensemble.
    ensemble: Vec<EnsembleSlotId>,
    bookies: Arc<dyn Bookies>,
    /// Whether adds wait for the return of a bookie that the ledger cannot do without.
    waits: bool,
    bounds_lag: bool,
    /// The first entry of the last ensemble change, and the number of changes that began with it.
    changes: (EntryId, u8),
}

/// The failed positions of an ensemble, with everything that
/// [`Ledgers::replace_bookies`](crate::Ledgers::replace_bookies) needs to replace them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedSlots {
    pub(crate) ledger: LedgerId,
    pub(crate) quorums: Quorums,
    pub(crate) groups: Option<Box<Groups>>,
    /// The first entry that the replacement bookies will store.
    pub(crate) first_entry: EntryId,
    pub(crate) positions: Vec<usize>,
    /// The current ensemble, including the failed bookies.
    pub(crate) ensemble: Vec<BookieId>,
    /// Bookies that have just failed and must not be chosen in this attempt.
    pub(crate) avoided: BTreeSet<BookieId>,
    pub(crate) reason: ChangeReason,
    /// Whether to wait if the ledger cannot go on with the replacements that are available.
    pub(crate) may_wait: bool,
    /// Whether the failed bookies are worth another try once they respond.
    pub(crate) may_return: bool,
    /// Whether a read-only bookie may take a position for which there is no writable one.
    pub(crate) accepts_read_only: bool,
}

/// The result of an attempt to replace failed bookies.
#[derive(Clone, Debug)]
pub enum EnsembleChangeOutcome {
    /// The replacements, which are recorded in the ledger's metadata. The list may be empty or cover only some
    /// positions.
    Found(Vec<ReplacementBookie>),
    /// The ledger cannot go on, but a new one with a smaller ensemble can (opportunistic striping). A driver that does
    /// not change ledgers passes this to the writer like any other outcome, which ends the ledger.
    NeedsNewLedger,
    /// Another client is recovering the ledger, or has closed or deleted it.
    Superseded,
}

/// A bookie that replaces a failed one at a position of the ensemble.
#[derive(Clone, Debug)]
pub struct ReplacementBookie {
    pub position: usize,
    pub bookie: BookieId,
    pub access: Arc<dyn BookieAccess>,
}

impl EnsembleSlots {
    /// `ensemble` is the ledger's first ensemble, in order.
    pub(crate) fn new(
        ledger: LedgerId,
        layout: &Layout,
        ensemble: Vec<(BookieId, Arc<dyn BookieAccess>)>,
        bookies: Arc<dyn Bookies>,
    ) -> EnsembleSlots {
        let (quorums, groups) = (layout.quorums, layout.groups.clone());
        EnsembleSlots {
            ledger,
            quorums,
            label_key: None,
            wanted_replicas: 0,
            uses_reserve: false,
            groups,
            ensemble: (0..ensemble.len() as u32).map(EnsembleSlotId).collect(),
            bookies_by_slot: ensemble,
            bounds_lag: bookies.bounds_lag() && quorums.write() > quorums.ack(),
            bookies,
            waits: true,
            changes: (EntryId::NONE, 0),
        }
    }

    /// Makes the writer fail at once when it lacks a bookie, for a caller that can store its data elsewhere.
    pub fn never_wait(&mut self) {
        self.waits = false;
    }

    /// Returns the slot of a slow bookie that a responsive one could replace. If all bookies are slow, or there is no
    /// spare one, waiting is better than changing the ensemble. A read-only bookie whose reserve is being used counts as
    /// slow, because it refuses nothing that would make the ledger leave it.
    pub fn replaceable_slow_slot(&self) -> Option<EnsembleSlotId> {
        let is_replaceable = |position: usize| {
            let ensemble = self.ensemble_ids();
            let avoided = BTreeSet::from([ensemble[position].clone()]);
            self.bookies.replace_in(self.groups.as_deref(), self.quorums, &ensemble, position, &avoided).is_ok()
        };
        let is_unwanted = |slot| {
            self.at(slot).is_slow() || self.uses_reserve && self.bookies.is_registered_read_only(self.bookie(slot))
        };
        let mut slots = self.ensemble.iter().copied().enumerate();
        slots.find(|(position, slot)| is_unwanted(*slot) && is_replaceable(*position)).map(|(_, slot)| slot)
    }

    /// Whether the ledger is narrow, and should make way for a new one with more replicas. Auto-recovery completes a
    /// ledger only once it is closed.
    pub fn should_widen(&self) -> bool {
        let replicas = self.quorums.write() as u32 + 1;
        replicas <= self.wanted_replicas
            && Quorums::new(replicas, replicas, self.quorums.ack() as u32)
                .is_some_and(|wider| self.bookies.admits_wider(self.groups.as_deref(), wider))
    }

    /// Returns the positions whose bookies have this lag, as a bit mask. There are none unless the lag is bounded.
    pub fn positions_with(&self, lag: Lag) -> u64 {
        if !self.bounds_lag {
            return 0;
        }
        let slots = self.ensemble.iter().enumerate();
        slots
            .filter(|(_, slot)| self.bookies.lag(self.bookie(**slot)) == lag)
            .fold(0, |all, (position, _)| all | 1 << position)
    }

    fn ensemble_ids(&self) -> Vec<BookieId> {
        self.ensemble.iter().map(|slot| self.bookie(*slot).clone()).collect()
    }

    /// Returns access to the bookie in a slot.
    pub fn at(&self, slot: EnsembleSlotId) -> &Arc<dyn BookieAccess> {
        &self.bookies_by_slot[slot.0 as usize].1
    }

    /// Returns the id of the bookie in a slot.
    pub fn bookie(&self, slot: EnsembleSlotId) -> &BookieId {
        &self.bookies_by_slot[slot.0 as usize].0
    }

    /// The current slot of each position in the ensemble.
    pub fn ensemble(&self) -> &[EnsembleSlotId] {
        &self.ensemble
    }

    /// Adds the ensemble and the quorums to a label, and encodes it for the first entry. Empty without a label key.
    pub fn label(&self, label: Label) -> Vec<u8> {
        let Some(key) = &self.label_key else { return Vec::new() };
        let bookies = self.ensemble.iter().map(|slot| self.bookie(*slot).0.clone()).collect();
        let (write_quorum, ack_quorum) = (self.quorums.write() as u32, self.quorums.ack() as u32);
        let wanted_replicas = self.wanted_replicas;
        key.encode(self.ledger, &Label { bookies, write_quorum, ack_quorum, wanted_replicas, ..label })
    }

    /// Addresses an explicit LAC to all bookies of the current ensemble.
    pub fn lac_broadcast(&self, lac: ExplicitLac) -> LacBroadcast {
        LacBroadcast { lac, bookies: self.ensemble.iter().map(|slot| self.at(*slot).clone()).collect() }
    }

    /// Translates the writer's request for an ensemble change from positions to bookie ids.
    pub fn failed_slots(&mut self, change: &EnsembleChange) -> FailedSlots {
        let ensemble = self.ensemble_ids();
        let (first_entry, changes) = self.changes;
        let changes = if first_entry == change.first_entry { changes } else { 0 };
        self.changes = (change.first_entry, changes.saturating_add(u8::from(change.is_first_try)));
        let failed = change.positions.iter().map(|position| ensemble[*position].clone());
        // A full disk gains space only when ledgers are closed and trimmed.
        let may_return = changes < MAX_FRUITLESS_WAITS && change.reason != ChangeReason::ReadOnly;
        FailedSlots {
            ledger: self.ledger,
            quorums: self.quorums,
            groups: self.groups.clone(),
            first_entry: change.first_entry,
            positions: change.positions.clone(),
            avoided: if change.is_first_try { failed.collect() } else { BTreeSet::new() },
            reason: change.reason,
            may_wait: self.waits && may_return,
            may_return,
            // A bookie that refuses such a ledger has used up its reserve, and its replicas fill at the same pace.
            accepts_read_only: self.uses_reserve && change.reason != ChangeReason::ReadOnly,
            ensemble,
        }
    }

    /// Assigns slots to the replacement bookies, and returns the event to pass to the ledger's writer.
    pub fn apply_change(&mut self, outcome: EnsembleChangeOutcome) -> WriterEvent {
        let replacements = match outcome {
            EnsembleChangeOutcome::Found(replacements) => replacements,
            EnsembleChangeOutcome::NeedsNewLedger => Vec::new(),
            EnsembleChangeOutcome::Superseded => return WriterEvent::Superseded,
        };
        let mut new_slots = Vec::with_capacity(replacements.len());
        for ReplacementBookie { position, bookie, access } in replacements {
            let slot = EnsembleSlotId(self.bookies_by_slot.len() as u32);
            self.bookies_by_slot.push((bookie, access));
            self.ensemble[position] = slot;
            new_slots.push((position, slot));
        }
        WriterEvent::EnsembleChanged { replacements: new_slots }
    }
}
