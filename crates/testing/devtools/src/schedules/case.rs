//! Derives the configuration of a test topic and its random streams from a seed.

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
    /// Returns the name as it is written on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Exclusive => "exclusive",
            Kind::Failover => "failover",
            Kind::Shared => "shared",
            Kind::KeyShared => "key_shared",
        }
    }
}

/// The configuration of one topic and its subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) seed: u64,
    pub(crate) kind: Kind,
    pub(crate) batched: bool,
    pub(crate) partitions: u32,
    /// The number of distinct message keys, or 0 for messages without keys.
    pub(crate) keys: u32,
    /// Whether batch index acknowledgement is enabled, so that the server tracks individual messages of a batch.
    pub(crate) batch_index: bool,
}

impl Case {
    /// Derives a case from a seed. Eight consecutive seeds cover every combination of batching, partitions and keys for
    /// each kind.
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

    /// Returns whether batch index acknowledgement is enabled. It is a server setting, so it is the same for all cases
    /// of a seed.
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

    pub(crate) fn max_consumers(&self) -> usize {
        if self.kind == Kind::Exclusive { 1 } else { 4 }
    }

    /// Returns the short name of the case's topic.
    pub(crate) fn topic(&self) -> String {
        format!("{}-{}", self.kind.name(), self.seed)
    }

    /// Returns a separate random stream for each `actor` (a task that makes random decisions), so that one actor's
    /// draws do not affect another's.
    pub(crate) fn stream(&self, actor: u32) -> SmallRng {
        stream(self.seed, 1 + self.kind as u32, actor)
    }
}

/// Derives an independent random generator from the seed for one `actor` within a `group`.
pub(crate) fn stream(seed: u64, group: u32, actor: u32) -> SmallRng {
    let stream_id = (u64::from(group) << 32 | u64::from(actor)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    SmallRng::seed_from_u64(seed ^ stream_id)
}

/// The batching delay of the producers.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(2);

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.kind.name(), if self.batched { "batched" } else { "not batched" })?;
        write!(f, ", {} partitions, {} keys", self.partitions, self.keys)?;
        if self.batch_index { write!(f, ", parts of batches acknowledged") } else { Ok(()) }
    }
}
