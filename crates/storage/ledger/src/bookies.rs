//! The interface for choosing bookies and getting access to them.
//!
//! A ledger's *ensemble* is the ordered list of bookies that store it, and a *position* is an index in that list.
//! Isolation groups are named sets of bookies to which a ledger can be restricted.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::BookieId;
use runtime::Cutoff;

use crate::placement::Groups;
use crate::{BookieAccess, Quorums};

/// The adds that a bookie has not answered, compared with
/// [`DirectoryConfig::max_lag_bytes`](crate::directory::DirectoryConfig).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lag {
    Small,
    /// They exceed the bound, and the bookie is working through them. Entries then wait for its ack too.
    Large,
    /// The bookie has stopped answering them.
    Stalled,
}

/// The bookies of a cluster.
///
/// A choice is based on current knowledge only: a chosen bookie may still fail, and is then replaced.
#[async_trait]
pub trait Bookies: Send + Sync {
    /// Returns access to a bookie, or `None` if its address is unknown. `None` says nothing about the entries that the
    /// bookie holds.
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>>;

    /// Chooses the bookies for a new ledger, in ensemble order.
    ///
    /// # Errors
    /// Too few bookies are writable.
    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies>;

    /// Like [`Self::choose_in`], but never chooses a bookie that is known to be unreachable, slow or failing.
    ///
    /// # Errors
    /// Too few bookies are writable and healthy.
    fn choose_healthy(&self, groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.choose_in(groups, quorums)
    }

    /// Whether a narrow ledger should now be followed by one with these `wider` quorums. That takes healthy bookies, and
    /// only so many callers a second are told so.
    fn admits_wider(&self, _groups: Option<&Groups>, _wider: Quorums) -> bool {
        false
    }

    /// Chooses a replacement bookie for `position`. The replacement is neither at another position of `ensemble` nor in
    /// `avoided`, and is not known to be unreachable or slow.
    ///
    /// # Errors
    /// No such bookie is available.
    fn replace(
        &self,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies>;

    /// Like [`Self::choose`], for a ledger that may be restricted to its own isolation groups. An implementation
    /// without isolation groups ignores the restriction.
    fn choose_in(&self, _groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.choose(quorums)
    }

    /// Like [`Self::replace`], for a ledger that may be restricted to its own isolation groups.
    fn replace_in(
        &self,
        _groups: Option<&Groups>,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        self.replace(quorums, ensemble, position, avoided)
    }

    /// Returns the same bookies with choices that include the read-only ones, unless these choices already do.
    fn including_read_only(&self) -> Option<Arc<dyn Bookies>> {
        None
    }

    /// Whether the bookie is registered as read-only.
    fn is_registered_read_only(&self, _bookie: &BookieId) -> bool {
        false
    }

    /// Whether a replacement bookie can ever be available. If not, a writer ends its ledger as soon as a bookie fails.
    fn can_replace(&self) -> bool;

    /// Checks whether a new ledger could accept entries now.
    ///
    /// # Errors
    /// Too few bookies are writable.
    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies>;

    /// Returns when `count` writable bookies have answered a request, or fewer than that are registered.
    async fn until_reachable(&self, _count: usize) {}

    /// The bookie that shares this process, in a cluster whose other bookies are remote.
    fn local(&self) -> Option<&BookieId> {
        None
    }

    /// Whether the [local](Self::local) bookie is the only one of the cluster, counting those that are down.
    fn is_alone(&self) -> bool {
        false
    }

    /// The bookies that are registered as writable and that respond. It is empty if they do not register.
    fn writable(&self) -> Vec<BookieId> {
        Vec::new()
    }

    /// The rack that an operator has given to the bookies of a host.
    fn rack_of(&self, _host: &str) -> Option<String> {
        None
    }

    /// The number of bookies in the cluster, counting those that are down.
    fn members(&self) -> usize {
        1
    }

    /// The [spare bytes](BookieAccess::spare_bytes) of the bookie that shares this process, if there is one.
    fn spare_bytes(&self) -> Option<u64> {
        None
    }

    /// How far the bookie is behind with this process's adds.
    fn lag(&self, _bookie: &BookieId) -> Lag {
        Lag::Small
    }

    /// Whether [`Self::lag`] is measured.
    fn bounds_lag(&self) -> bool {
        false
    }

    /// The switch that fails all requests to remote bookies.
    fn cutoff(&self) -> Option<&Cutoff> {
        None
    }

    /// Records a request failure that suggests the bookie is unhealthy.
    fn note_failure(&self, _bookie: &BookieId) {}

    /// Records that the bookie was slow: a reader got its entries sooner from a bookie that it asked later.
    fn note_slow(&self, _bookie: &BookieId) {}

    /// Whether the bookie is neither unreachable nor slow, as far as its connections have found.
    fn is_responsive(&self, _bookie: &BookieId) -> bool {
        true
    }

    /// Whether readers should ask this bookie before unhealthy ones.
    fn is_healthy(&self, _bookie: &BookieId) -> bool {
        true
    }

    /// The bookies that must be notified of deleted ledgers. Other bookies detect deletions through the metadata store.
    fn deletion_listeners(&self) -> &[(BookieId, Arc<dyn BookieAccess>)] {
        &[]
    }
}

/// Too few bookies are available for an ensemble or for a replacement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{wanted} bookies are needed, but only {available} are writable")]
pub struct NotEnoughBookies {
    pub wanted: usize,
    pub available: usize,
}

/// A fixed set of bookies, such as those of one process or of one command.
pub struct FixedBookies(pub Vec<(BookieId, Arc<dyn BookieAccess>)>);

#[async_trait]
impl Bookies for FixedBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        self.0.iter().find(|(known, _)| known == bookie).map(|(_, access)| access.clone())
    }

    /// Chooses the first bookies of the list, even if they are read-only now; [`Bookies::check_writable`] checks for
    /// that.
    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        let (wanted, available) = (quorums.ensemble(), self.0.len());
        let chosen = self.0.get(..wanted).ok_or(NotEnoughBookies { wanted, available })?;
        Ok(chosen.iter().map(|(id, _)| id.clone()).collect())
    }

    fn replace(
        &self,
        _quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        let is_free = |id: &BookieId| {
            let is_member = ensemble.iter().enumerate().any(|(other, member)| other != position && member == id);
            !is_member && !avoided.contains(id)
        };
        let free = self.0.iter().find(|(id, access)| !access.is_read_only() && is_free(id));
        free.map(|(id, _)| id.clone()).ok_or(NotEnoughBookies { wanted: 1, available: 0 })
    }

    fn can_replace(&self) -> bool {
        self.0.len() > 1
    }

    fn spare_bytes(&self) -> Option<u64> {
        self.0.iter().filter_map(|(_, access)| access.spare_bytes()).min()
    }

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        let wanted = quorums.ensemble();
        let available = self.0.iter().filter(|(_, access)| !access.is_read_only()).count();
        if available < wanted { Err(NotEnoughBookies { wanted, available }) } else { Ok(()) }
    }

    fn deletion_listeners(&self) -> &[(BookieId, Arc<dyn BookieAccess>)] {
        &self.0
    }
}
