//! Which bookies there are, and the way to each.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bookkeeper_proto::BookieId;

use crate::placement::Groups;
use crate::{BookieAccess, Quorums};

/// The bookies of a cluster.
///
/// What is chosen here is a guess about the near future: a chosen bookie may fail nevertheless, and is replaced then.
#[async_trait]
pub trait Bookies: Send + Sync {
    /// The way to a bookie. `None`: it is not known where it is; that says nothing about what it holds.
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>>;

    /// Bookies for a new ledger, in the order of its ensemble.
    ///
    /// # Errors
    /// Too few take entries.
    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies>;

    /// Who takes over a position of an ensemble: none of the others in it, and none of `avoided`.
    ///
    /// # Errors
    /// There is nobody else.
    fn replace(
        &self,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies>;

    /// [`Self::choose`] for a ledger that may be kept to groups of its own. Bookies that know no groups are everybody's.
    fn choose_in(&self, _groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.choose(quorums)
    }

    /// [`Self::replace`] for such a ledger.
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

    /// Whether there may ever be somebody to take over. If not, a writer ends its ledger at once when a bookie fails.
    fn can_replace(&self) -> bool;

    /// Whether a new ledger could take entries now.
    ///
    /// # Errors
    /// Too few take entries.
    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies>;

    /// A request failed in a way that speaks against the bookie.
    fn note_failure(&self, _bookie: &BookieId) {}

    /// A reader got its entries sooner from somebody who was asked later.
    fn note_slow(&self, _bookie: &BookieId) {}

    /// Whether readers should ask the bookie before others.
    fn is_sound(&self, _bookie: &BookieId) -> bool {
        true
    }

    /// Bookies that are to be told of deleted ledgers. Others find out by themselves, from the metadata store.
    fn listeners(&self) -> &[(BookieId, Arc<dyn BookieAccess>)] {
        &[]
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{wanted} bookies are needed, and only {available} take entries")]
pub struct NotEnoughBookies {
    pub wanted: usize,
    pub available: usize,
}

/// Bookies that are always the same ones: those of one process, or of one command.
pub struct FixedBookies(pub Vec<(BookieId, Arc<dyn BookieAccess>)>);

#[async_trait]
impl Bookies for FixedBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        self.0.iter().find(|(known, _)| known == bookie).map(|(_, access)| access.clone())
    }

    /// The first ones, also if they are read-only now: who wants to know asks [`Bookies::check_writable`].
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

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        let wanted = quorums.ensemble();
        let available = self.0.iter().filter(|(_, access)| !access.is_read_only()).count();
        if available < wanted { Err(NotEnoughBookies { wanted, available }) } else { Ok(()) }
    }

    fn listeners(&self) -> &[(BookieId, Arc<dyn BookieAccess>)] {
        &self.0
    }
}
