//! Who holds a ledger that is being written, by seat.

use std::collections::BTreeSet;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, EntryId, LedgerId, Seat};

use crate::ledgers::Layout;
use crate::placement::Groups;
use crate::{BookieAccess, EnsembleChange, ExplicitLac, LacNews, Quorums, WriterEvent};

/// The bookies that are, or were, in the ensemble of a ledger that is being written, with the way to each.
pub struct Seats {
    ledger: LedgerId,
    quorums: Quorums,
    /// Here, so that looking for successors in vain asks the metadata store nothing: every ledger does so while a bookie is down.
    groups: Option<Box<Groups>>,
    /// By seat.
    taken: Vec<(BookieId, Arc<dyn BookieAccess>)>,
    /// By position in the ensemble.
    ensemble: Vec<Seat>,
}

/// What it takes to find successors for bookies that failed: see [`Ledgers::replace_bookies`](crate::Ledgers::replace_bookies).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Vacancies {
    pub(crate) ledger: LedgerId,
    pub(crate) quorums: Quorums,
    pub(crate) groups: Option<Box<Groups>>,
    pub(crate) first_entry: EntryId,
    pub(crate) positions: Vec<usize>,
    /// As it is now, the failed ones included.
    pub(crate) ensemble: Vec<BookieId>,
    /// Who is not to come back at once.
    pub(crate) avoided: BTreeSet<BookieId>,
}

/// What came of looking for successors.
#[derive(Clone, Debug)]
pub enum Succession {
    /// Those who take over, as the ledger's metadata say. Perhaps none, or for some positions only.
    Found(Vec<Successor>),
    /// Somebody else recovers the ledger, or has closed or deleted it.
    Superseded,
}

/// A bookie that takes over a position.
#[derive(Clone, Debug)]
pub struct Successor {
    pub position: usize,
    pub bookie: BookieId,
    pub access: Arc<dyn BookieAccess>,
}

impl Seats {
    /// In the order of the first ensemble.
    pub(crate) fn new(ledger: LedgerId, layout: &Layout, bookies: Vec<(BookieId, Arc<dyn BookieAccess>)>) -> Seats {
        let (quorums, groups) = (layout.quorums, layout.groups.clone());
        Seats { ledger, quorums, groups, ensemble: (0..bookies.len() as u32).map(Seat).collect(), taken: bookies }
    }

    /// Where an add for that seat goes.
    pub fn at(&self, seat: Seat) -> &Arc<dyn BookieAccess> {
        &self.taken[seat.0 as usize].1
    }

    /// The name of who sits there.
    pub fn bookie(&self, seat: Seat) -> &BookieId {
        &self.taken[seat.0 as usize].0
    }

    /// Who sits there now, by position.
    pub fn ensemble(&self) -> &[Seat] {
        &self.ensemble
    }

    /// An explicit LAC for all who sit there now.
    pub fn lac_news(&self, lac: ExplicitLac) -> LacNews {
        LacNews { lac, bookies: self.ensemble.iter().map(|seat| self.at(*seat).clone()).collect() }
    }

    /// The same question with names.
    pub fn vacancies(&self, change: &EnsembleChange) -> Vacancies {
        let ensemble: Vec<BookieId> = self.ensemble.iter().map(|seat| self.bookie(*seat).clone()).collect();
        let failed = change.positions.iter().map(|position| ensemble[*position].clone());
        Vacancies {
            ledger: self.ledger,
            quorums: self.quorums,
            groups: self.groups.clone(),
            first_entry: change.first_entry,
            positions: change.positions.clone(),
            avoided: if change.is_first_try { failed.collect() } else { BTreeSet::new() },
            ensemble,
        }
    }

    /// Gives the successors their seats: what the ledger's writer has to hear.
    pub fn take(&mut self, succession: Succession) -> WriterEvent {
        let Succession::Found(successors) = succession else { return WriterEvent::Superseded };
        let mut taken = Vec::with_capacity(successors.len());
        for Successor { position, bookie, access } in successors {
            let seat = Seat(self.taken.len() as u32);
            self.taken.push((bookie, access));
            self.ensemble[position] = seat;
            taken.push((position, seat));
        }
        WriterEvent::EnsembleChanged { successors: taken }
    }
}
