//! Restores the missing replicas of one ledger.
//!
//! A *segment* is a range of the ledger's entries that share one ensemble, and a *fragment* is the part of it that one
//! bookie should hold. A fragment is either *refilled* on its current bookie, or copied to another bookie that takes
//! its place in the metadata (a *takeover*). `segment_at` is the first entry id of a segment.

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, DigestType, LedgerId, LedgerMetadata, LedgerState, LedgersRoot};
use ledger::placement::Policy;
use ledger::{BookieAccess, LedgerError, Ledgers, LedgersConfig, Quorums, Verify};
use rand::rngs::StdRng;
use runtime::random;
use tracing::info;

use super::copy::{Copier, CopyError};
use super::throttle::Pace;
use super::{Outcome, WorkerConfig};
use crate::bookies::Bookies;
use crate::catalog::{Catalog, CatalogError, Registered, VersionedMetadata};
use crate::fragments::{Fragment, Presence, Repair, Takeover, bookie_at, with_takeovers};
use crate::gaps::Gaps;
use crate::inspect::inspect;
use crate::nodes::{NodeError, UnderReplication};
use crate::replica_placement::ReplicaPlacement;
use crate::stats::{Stats, count};

/// Maximum rounds of inspecting and repairing one ledger. Another round follows only if the previous one repaired
/// something.
const MAX_ROUNDS: usize = 8;

/// Maximum attempts of a contended metadata update.
const MAX_TRIES: usize = 32;

/// Repairs ledgers of one cluster, one after the other. [`Repairer::another`] gives one for a second ledger at once.
pub struct Repairer {
    pub(crate) catalog: Catalog,
    pub(crate) bookies: Arc<dyn Bookies>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) policy: Policy,
    repairs_placement: bool,
    pub(super) batch_size: usize,
    pub(super) pace: Arc<Pace>,
    pub(super) rng: StdRng,
    /// Bookies whose replicas must be moved to other bookies.
    pub(super) leaving: Vec<BookieId>,
}

/// The result of repairing a ledger.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Repaired {
    pub outcome: Outcome,
    /// Number of fragments that were repaired.
    pub fragments: usize,
    /// Number of entries that were copied.
    pub entries: usize,
}

/// Why a ledger is not complete yet. What was copied stays and is not copied again.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(
        "too few bookies are free for segment {segment_at}: the others hold it already, or are where the placement policy does \
         not allow a replica"
    )]
    NoTarget { segment_at: i64 },
    #[error("a running bookie cannot serve its replica of segment {segment_at}, and no other bookie is free")]
    Unserved { segment_at: i64 },
    #[error("the ledger's metadata has invalid quorum sizes")]
    BadQuorums,
    #[error("cannot copy segment {segment_at} to bookie {target}")]
    Copy { segment_at: i64, target: BookieId, source: Box<CopyError> },
    #[error(transparent)]
    Nodes(#[from] NodeError),
    #[error("the ledger's replication lock was lost, so garbage collection may delete the copied entries")]
    LockLost,
    #[error("the ledger's metadata was changed concurrently")]
    Changed,
    #[error("cannot recover the open ledger")]
    Recover(#[source] LedgerError),
    #[error(
        "the open ledger cannot be recovered: its metadata is at `{path}`, a path that the ledger client does not support"
    )]
    CannotRecover { path: String },
}

impl Repairer {
    /// Creates a repairer with the placement policy, batch size and rate limit of `config`.
    pub fn new(catalog: Catalog, bookies: Arc<dyn Bookies>, config: &WorkerConfig, stats: Arc<Stats>) -> Repairer {
        Repairer {
            catalog,
            bookies,
            stats,
            policy: config.policy.clone(),
            repairs_placement: config.repairs_placement,
            batch_size: config.batch_size.max(1),
            pace: Arc::new(Pace::new(config.bytes_per_second)),
            rng: random::generator(),
            leaving: Vec::new(),
        }
    }

    /// Returns a repairer with the same settings, which shares the rate limit with this one.
    #[must_use]
    pub fn another(&self) -> Repairer {
        Repairer {
            catalog: self.catalog.clone(),
            bookies: self.bookies.clone(),
            stats: self.stats.clone(),
            policy: self.policy.clone(),
            pace: self.pace.clone(),
            rng: random::generator(),
            leaving: self.leaving.clone(),
            ..*self
        }
    }

    /// Treats these bookies as lost, so that all their replicas are moved. Those that are running are still read from.
    #[must_use]
    pub fn without(mut self, bookies: Vec<BookieId>) -> Repairer {
        self.leaving = bookies;
        self
    }

    /// Uses `rng` to choose replacement bookies, instead of a generator seeded by the operating system.
    #[must_use]
    pub fn with_rng(mut self, rng: StdRng) -> Repairer {
        self.rng = rng;
        self
    }

    /// Inspects a ledger and copies its missing fragments until none is missing. The caller's session must hold the
    /// ledger's lock: see [`Locks`](crate::Locks).
    ///
    /// If `may_recover` is set, a ledger that is not closed and has lost bookies in its last segment is closed by
    /// recovery, which fences its writer.
    /// # Errors
    /// The first error that prevented a fragment from being copied. The other fragments are still copied.
    pub async fn repair(&mut self, ledger: LedgerId, may_recover: bool) -> Result<Repaired, RepairError> {
        let mut done = Repaired { outcome: Outcome::Incomplete, fragments: 0, entries: 0 };
        for _ in 0..MAX_ROUNDS {
            let Some(found) = self.catalog.find(ledger).await? else {
                // A deleted ledger needs no repair.
                done.outcome = Outcome::Complete;
                return Ok(done);
            };
            let sources = self.catalog.registered().await?;
            let mut registered = sources.clone();
            for bookie in &self.leaving {
                registered.writable.remove(bookie);
                registered.read_only.remove(bookie);
            }
            let missing = inspect(&*self.bookies, ledger, &found.metadata, &registered).await;
            let before = done.fragments;
            if missing.is_complete() {
                self.repair_placement(ledger, &found, (&registered, &sources), &mut done).await?;
                if done.fragments > before {
                    continue;
                }
                done.outcome = Outcome::Complete;
                return Ok(done);
            }
            let repaired = self.repair_all(ledger, &found, (&registered, &sources), &missing.repairs, &mut done).await;
            if repaired.is_ok() && done.fragments > before {
                continue;
            }
            if missing.is_open_with_lost_bookies {
                if !may_recover {
                    done.outcome = Outcome::OpenWithLostBookies;
                    return Ok(done);
                }
                self.recover(ledger, &found, &registered).await?;
                continue;
            }
            repaired?;
            return Ok(done);
        }
        Ok(done)
    }

    /// Copies missing entries to the bookies that the metadata names for them, and returns their number.
    pub(crate) async fn fill(
        &self,
        ledger: LedgerId,
        metadata: &LedgerMetadata,
        gaps: Gaps,
    ) -> Result<usize, RepairError> {
        let (sources, mut entries) = (self.catalog.registered().await?, 0);
        let copier = Copier {
            bookies: &*self.bookies,
            sources: &sources,
            stats: &self.stats.worker,
            ledger,
            metadata,
            quorums: Quorums::of(metadata).ok_or(RepairError::BadQuorums)?,
            batch_size: self.batch_size,
            pace: &self.pace,
        };
        for (fragment, missing) in gaps {
            let (missing, target) = (Vec::from_iter(missing.iter()), bookie_at(metadata, fragment).clone());
            let ascending = (0..missing.len()).map(|index| missing[index]);
            let copied = copier.copy_entries(fragment, ascending, &target).await;
            let segment_at = metadata.segments[fragment.segment].first_entry.0;
            entries += copied.map_err(|source| RepairError::Copy { segment_at, target, source: Box::new(source) })?;
        }
        Ok(entries)
    }

    /// Repairs the segments one after another; a failure does not stop later segments. `bookies` is the bookies that
    /// may receive entries, and those that may be read.
    async fn repair_all(
        &mut self,
        ledger: LedgerId,
        found: &VersionedMetadata,
        bookies: (&Registered, &Registered),
        repairs: &BTreeMap<Fragment, Repair>,
        done: &mut Repaired,
    ) -> Result<(), RepairError> {
        if repairs.is_empty() {
            return Ok(());
        }
        let mut by_segment: BTreeMap<usize, Vec<(Fragment, Repair)>> = BTreeMap::new();
        for (fragment, repair) in repairs {
            by_segment.entry(fragment.segment).or_default().push((*fragment, *repair));
        }
        let quorums = Quorums::of(&found.metadata).ok_or(RepairError::BadQuorums)?;
        let racks = self.catalog.racks().await?;
        let (mut failed, mut without_target) = (None, None);
        for (segment, repairs) in by_segment {
            let (refills, vacant): (Vec<_>, Vec<_>) =
                repairs.into_iter().partition(|(_, repair)| *repair == Repair::Refill);
            let positions: Vec<usize> = vacant.iter().map(|(fragment, _)| fragment.position).collect();
            let ensemble = &found.metadata.segments[segment].bookies;
            let sites = ReplicaPlacement { policy: &self.policy, racks: &racks };
            let admitted = sites.admitted(&found.metadata, &bookies.0.writable);
            let mut chosen = sites.replacements(quorums, ensemble, &positions, &admitted, &mut self.rng);
            if chosen.len() < positions.len() && admitted.len() < bookies.0.writable.len() {
                // A replica outside the isolation groups is better than none.
                tracing::warn!(%ledger, "the ledger's isolation groups have too few bookies; choosing among all bookies");
                chosen = sites.replacements(quorums, ensemble, &positions, &bookies.0.writable, &mut self.rng);
            }
            let has_enough = chosen.len() == positions.len();
            let refills =
                refills.into_iter().map(|(fragment, _)| (fragment, bookie_at(&found.metadata, fragment).clone()));
            let targets: Vec<_> = refills.chain(vacant.into_iter().map(|(fragment, _)| fragment).zip(chosen)).collect();
            if let Err(error) = self.copy_fragments(ledger, found, quorums, bookies.1, &targets, done).await {
                failed.get_or_insert(error);
            }
            if !has_enough {
                let segment_at = found.metadata.segments[segment].first_entry.0;
                // A bookie that is in doubt after a crash completes its replica by itself, and no event tells that.
                if positions.iter().any(|position| bookies.0.writable.contains(&ensemble[*position])) {
                    failed.get_or_insert(RepairError::Unserved { segment_at });
                } else {
                    without_target.get_or_insert(RepairError::NoTarget { segment_at });
                }
            }
        }
        // A failed copy is worth another attempt soon, so it is the one to report.
        failed.or(without_target).map_or(Ok(()), Err)
    }

    /// Moves the replicas of a closed ledger so that it adheres to the placement policy, if that is enabled and
    /// possible.
    async fn repair_placement(
        &mut self,
        ledger: LedgerId,
        found: &VersionedMetadata,
        (registered, sources): (&Registered, &Registered),
        done: &mut Repaired,
    ) -> Result<(), RepairError> {
        if !self.repairs_placement || !matches!(found.metadata.state, LedgerState::Closed { .. }) {
            return Ok(());
        }
        let quorums = Quorums::of(&found.metadata).ok_or(RepairError::BadQuorums)?;
        let racks = self.catalog.racks().await?;
        let sites = ReplicaPlacement { policy: &self.policy, racks: &racks };
        let moves = sites.moves(quorums, &found.metadata, &registered.writable, &mut self.rng);
        let before = done.fragments;
        self.copy_fragments(ledger, found, quorums, sources, &moves, done).await?;
        if done.fragments > before {
            count(&self.stats.worker.placement_repairs, 1);
        }
        Ok(())
    }

    /// Copies each fragment to its target, which is either its current bookie or a replacement, and records the
    /// replacements in the metadata. A fragment that fails does not stop the others.
    async fn copy_fragments(
        &mut self,
        ledger: LedgerId,
        found: &VersionedMetadata,
        quorums: Quorums,
        sources: &Registered,
        targets: &[(Fragment, BookieId)],
        done: &mut Repaired,
    ) -> Result<(), RepairError> {
        let metadata = &found.metadata;
        let copier = Copier {
            bookies: &*self.bookies,
            sources,
            stats: &self.stats.worker,
            ledger,
            metadata,
            quorums,
            batch_size: self.batch_size,
            pace: &self.pace,
        };
        let (mut takeovers, mut refilled, mut failed) = (Vec::new(), 0, None);
        for (fragment, target) in targets {
            let (segment_at, from) = (metadata.segments[fragment.segment].first_entry, bookie_at(metadata, *fragment));
            match copier.copy(*fragment, target).await {
                Ok(entries) => done.entries += entries,
                Err(source) => {
                    let (segment_at, target) = (segment_at.0, target.clone());
                    failed.get_or_insert(RepairError::Copy { segment_at, target, source: Box::new(source) });
                    continue;
                }
            }
            if from == target {
                refilled += 1;
            } else {
                let (from, to) = (from.clone(), target.clone());
                takeovers.push(Takeover { segment_at, position: fragment.position, from, to });
            }
        }
        done.fragments += refilled;
        // The metadata is updated only after the copies, so that every reader of it finds the entries.
        self.take_over(ledger, found.clone(), &takeovers).await?;
        done.fragments += takeovers.len();
        failed.map_or(Ok(()), Err)
    }

    /// Records the takeovers in the ledger's metadata by compare-and-set.
    async fn take_over(
        &self,
        ledger: LedgerId,
        mut found: VersionedMetadata,
        takeovers: &[Takeover],
    ) -> Result<(), RepairError> {
        if takeovers.is_empty() {
            return Ok(());
        }
        // A bookie's garbage collection takes the same lock before it deletes a ledger whose metadata does not name it.
        if !UnderReplication::new(self.catalog.store.clone(), &self.catalog.root).holds(ledger).await? {
            return Err(RepairError::LockLost);
        }
        for _ in 0..MAX_TRIES {
            let changed = with_takeovers(&found.metadata, takeovers).ok_or(RepairError::Changed)?;
            if self.catalog.replace(&found, &changed).await? {
                return Ok(());
            }
            // The writer may have added a segment, or the response was lost. Read the metadata and decide again.
            found = self.catalog.find(ledger).await?.ok_or(RepairError::Changed)?;
        }
        Err(RepairError::Changed)
    }

    /// Closes an open ledger by recovery after its writer's grace period.
    pub(super) async fn recover(
        &mut self,
        ledger: LedgerId,
        found: &VersionedMetadata,
        registered: &Registered,
    ) -> Result<(), RepairError> {
        let root = LedgersRoot::default();
        if self.catalog.root != root || found.path != root.ledger(ledger) {
            return Err(RepairError::CannotRecover { path: found.path.clone() });
        }
        let mut reached: Vec<(BookieId, Arc<dyn BookieAccess>)> = Vec::new();
        // Recovery writes the last entries again, to an ack quorum. If the lost bookies are needed for that, it takes
        // the first free ones of this list instead.
        let spares = self.spares(found, registered).await?;
        for id in spares.iter().chain(found.metadata.segments.iter().flat_map(|segment| &segment.bookies)) {
            if reached.iter().all(|(known, _)| known != id)
                && let Some(access) = self.bookies.reach(id).await
            {
                reached.push((id.clone(), access));
            }
        }
        let config = LedgersConfig {
            password: found.metadata.password.clone().unwrap_or_default(),
            digest: found.metadata.digest.unwrap_or(DigestType::Crc32c),
            verify: Verify::Digest,
            ..LedgersConfig::default()
        };
        let ledgers = Ledgers::new(self.catalog.store.clone(), reached, config, random::generator());
        let handle = ledgers.open_recover(ledger).await.map_err(RepairError::Recover)?;
        info!(%ledger, last_entry = %handle.last_confirmed, "closed an open ledger whose replicas must change");
        Ok(())
    }

    /// Chooses replacements for the lost bookies of the last segment, within the ledger's isolation groups if possible.
    async fn spares(
        &mut self,
        found: &VersionedMetadata,
        registered: &Registered,
    ) -> Result<Vec<BookieId>, RepairError> {
        let quorums = Quorums::of(&found.metadata).ok_or(RepairError::BadQuorums)?;
        let (ensemble, racks) = (&found.metadata.last_segment().bookies, self.catalog.racks().await?);
        let is_lost = |position: &usize| registered.presence(&ensemble[*position]) == Presence::Gone;
        let lost: Vec<usize> = (0..ensemble.len()).filter(is_lost).collect();
        let sites = ReplicaPlacement { policy: &self.policy, racks: &racks };
        let mut among = |bookies| sites.replacements(quorums, ensemble, &lost, bookies, &mut self.rng);
        let admitted = sites.admitted(&found.metadata, &registered.writable);
        let chosen = among(&admitted);
        Ok(if chosen.len() < lost.len() { among(&registered.writable) } else { chosen })
    }
}
