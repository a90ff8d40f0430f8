//! One history in advance: who does what when, and what goes wrong. A seed draws it; parts of it can be left out.

use std::time::Duration;

use super::machine::Crash;
use super::planted::Planted;
use super::weather::Weather;

/// Everything that happens in a history, but for what follows from it.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Fixes what is not planned: delays, whose turn it is, what crashes leave.
    pub seed: u64,
    pub clients: usize,
    pub bookies: usize,
    pub weather: Weather,
    pub steps: Vec<Step>,
    pub faults: Vec<PlannedFault>,
    /// A mistake that the history should show.
    pub planted: Option<Planted>,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub at: Duration,
    pub work: Work,
}

/// What a client is told to do. Ledgers are numbered by the plan; what is about one that does not exist is passed over.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    Create {
        client: usize,
        ledger: usize,
        quorums: QuorumSizes,
    },
    /// By the client that created it.
    Add {
        ledger: usize,
        entries: u32,
        bytes: usize,
    },
    /// By the client that created it, behind what it has added.
    Close {
        ledger: usize,
    },
    /// By somebody who wants to be sure where it ends.
    Recover {
        client: usize,
        ledger: usize,
    },
    /// As far as it is confirmed.
    Read {
        client: usize,
        ledger: usize,
    },
    Delete {
        client: usize,
        ledger: usize,
    },
    /// As auto-recovery does when bookies are gone. `may_recover`: even if that ends the ledger.
    Repair {
        client: usize,
        ledger: usize,
        may_recover: bool,
    },
}

#[derive(Clone, Debug)]
pub struct PlannedFault {
    pub at: Duration,
    pub lasts: Duration,
    pub fault: Fault,
}

impl PlannedFault {
    fn is_for_ever(&self) -> bool {
        matches!(self.fault, Fault::Crash { crash: Crash::ForEver, .. })
    }
}

#[derive(Clone, Debug)]
pub enum Fault {
    /// The bookie starts again at the end.
    Crash {
        bookie: usize,
        crash: Crash,
    },
    /// The disk's operation with this number fails, counted from now.
    DiskFails {
        bookie: usize,
        after: u64,
    },
    DiskIsFull {
        bookie: usize,
    },
    DiskIsSlow {
        bookie: usize,
        commit: Duration,
    },
    /// Nothing gets from these clients to these bookies, or back.
    Partition {
        clients: Vec<usize>,
        bookies: Vec<usize>,
        cut: Cut,
    },
    Disconnect {
        client: usize,
        bookie: usize,
    },
    NoMetadata {
        client: usize,
    },
    SessionLost {
        client: usize,
    },
    /// The process stands still, and finds everything that came meanwhile when it goes on.
    ClientStops {
        client: usize,
    },
    /// Another process takes its place at the end, and knows nothing of what this one did.
    ClientIsKilled {
        client: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cut {
    Both,
    ToBookies,
    ToClients,
}

/// Ensemble, write, ack.
pub type QuorumSizes = (usize, usize, usize);

impl Plan {
    /// Whether auto-recovery is at work: without it, nobody replaces what is lost for ever.
    pub(super) fn needs_repairs(&self) -> bool {
        let is_repair = |step: &Step| matches!(step.work, Work::Repair { .. });
        self.steps.iter().any(is_repair) || self.faults.iter().any(PlannedFault::is_for_ever)
    }

    /// When the last step has begun and the last fault is over.
    pub(super) fn end(&self) -> Duration {
        let faults = self.faults.iter().map(|fault| fault.at + fault.lasts);
        self.steps.iter().map(|step| step.at).chain(faults).max().unwrap_or_default()
    }
}
