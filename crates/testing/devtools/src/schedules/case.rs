//! What a schedule is about, and where its randomness comes from.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use client::SubscriptionType;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::model::{Order, Rules};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Kind {
    Exclusive,
    Failover,
    Shared,
    KeyShared,
}

impl Kind {
    /// As on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Exclusive => "exclusive",
            Kind::Failover => "failover",
            Kind::Shared => "shared",
            Kind::KeyShared => "key_shared",
        }
    }
}

/// One topic with its subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) seed: u64,
    pub(crate) kind: Kind,
    pub(crate) batched: bool,
    pub(crate) partitions: u32,
    /// 0: messages have none.
    pub(crate) keys: u32,
    /// The server remembers which messages of a batch are acknowledged.
    pub(crate) batch_index: bool,
}

impl Case {
    /// Eight seeds in a row have every combination of batches, partitions and keys for each kind.
    pub(crate) fn new(seed: u64, kind: Kind) -> Self {
        let combination = seed.wrapping_add(3 * kind as u64);
        Case {
            seed,
            kind,
            batched: combination & 1 == 0,
            partitions: if combination & 2 == 0 { 1 } else { 4 },
            keys: if combination & 4 == 0 { 10 } else { 0 },
            batch_index: Case::has_batch_index(seed),
        }
    }

    /// The same for all cases of a seed: it is a setting of the server.
    pub(crate) fn has_batch_index(seed: u64) -> bool {
        seed.count_ones().is_multiple_of(2)
    }

    pub(crate) fn rules(&self) -> Rules {
        match self.kind {
            Kind::Exclusive | Kind::Failover => Rules { order: Order::Partitions, one_holder: false },
            Kind::Shared => Rules { order: Order::Nothing, one_holder: true },
            Kind::KeyShared => Rules { order: Order::Keys, one_holder: true },
        }
    }

    pub(crate) fn subscription_type(&self) -> SubscriptionType {
        match self.kind {
            Kind::Exclusive => SubscriptionType::Exclusive,
            Kind::Failover => SubscriptionType::Failover,
            Kind::Shared => SubscriptionType::Shared,
            Kind::KeyShared => SubscriptionType::KeyShared,
        }
    }

    pub(crate) fn most_consumers(&self) -> usize {
        if self.kind == Kind::Exclusive { 1 } else { 4 }
    }

    /// Short name of its topic.
    pub(crate) fn topic(&self) -> String {
        format!("{}-{}", self.kind.name(), self.seed)
    }

    /// A stream of its own for each who decides, so that none moves the others.
    pub(crate) fn stream(&self, who: u32) -> SmallRng {
        stream(self.seed, 1 + self.kind as u32, who)
    }
}

pub(crate) fn stream(seed: u64, what: u32, who: u32) -> SmallRng {
    let place = (u64::from(what) << 32 | u64::from(who)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    SmallRng::seed_from_u64(seed ^ place)
}

/// How long messages of the schedules' batches wait for each other.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(2);

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.kind.name(), if self.batched { "batched" } else { "not batched" })?;
        write!(f, ", {} partitions, {} keys", self.partitions, self.keys)?;
        if self.batch_index { write!(f, ", parts of batches acknowledged") } else { Ok(()) }
    }
}
