//! The journals of classic producers, from which a relay finishes what its predecessor has stored only in part.
//!
//! A journal is a ledger of publishes. The empty node `LEDGER@PRODUCER` below the topic's `hulse-journals-1` names it, and
//! is written first, so a ledger without its node is an orphan. This module checks no permission.
//!
//! | Bytes of an entry | Content |
//! |---|---|
//! | 4, big-endian | How many of the entries before this one were unanswered when it was written |
//! | The rest | The client's entry |

use std::collections::BTreeMap;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId, LedgerMetadata};
use broker_types::BrokerError;
use bytes::{Buf as _, Bytes};
use ledger::placement::Groups;
use ledger::{ErrorChain, LedgerError, OpenLedger};
use managed_ledger::quorums_of_policy;
use metadata::{Expected, SessionState};
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use tenancy::metadata_error;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use super::ScalableTopics;
use super::layouts::metadata_path;
use crate::finding::{Found, Scalable};
use crate::owners::not_ready;

/// The `component` in the custom metadata of a journal's ledger.
pub(crate) const JOURNAL_COMPONENT: &str = "hulse-journal";

/// The keys there that name its topic and its node.
const TOPIC_KEY: &str = "hulse/topic";
const NODE_KEY: &str = "hulse/node";

/// The time without a write after which the ledger is deleted. The segments that recognise its publishes do not stay for ever.
const MAX_IDLE: Duration = Duration::from_secs(60);

/// The size and the age at which the next write begins a new ledger.
const MAX_BYTES: usize = 64 << 20;
const MAX_AGE: Duration = Duration::from_secs(600);

/// How long a producer waits for the deletion of a ledger that it no longer needs.
const DELETION_TIMEOUT: Duration = Duration::from_secs(2);

const READ_BYTES: usize = 1 << 20;

/// The writer of one producer's journal. It has no ledger before the first write.
pub struct Journal<'a> {
    scalable: &'a ScalableTopics,
    topic: TopicName,
    producer: String,
    current: Option<CurrentLedger<'a>>,
}

/// A journal in the metadata store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredJournal {
    ledger: LedgerId,
    path: String,
}

/// When a controller has first seen each journal of its topic.
pub(super) type SeenJournals = BTreeMap<LedgerId, Instant>;

struct CurrentLedger<'a> {
    stored: StoredJournal,
    writer: OpenLedger<'a>,
    bytes: usize,
    created: Instant,
    idle_at: Instant,
}

impl Journal<'_> {
    /// Makes all unanswered publishes durable. Earlier calls have written the first `written` of them.
    ///
    /// # Errors
    /// The outcome is unknown, and the journal must not be written again.
    pub async fn write(&mut self, unanswered: &[&Bytes], written: usize) -> Result<(), BrokerError> {
        let is_full = |current: &CurrentLedger<'_>| current.bytes > MAX_BYTES || current.created.elapsed() > MAX_AGE;
        let full = self.current.take_if(|current| is_full(current) && self.scalable.can_create_journal());
        let (current, written) = match self.current.take() {
            Some(current) => (current, written),
            None => (Box::pin(self.scalable.create_journal(&self.topic, &self.producer)).await?, 0),
        };
        let CurrentLedger { stored, writer, bytes, idle_at, .. } = self.current.insert(current);
        *idle_at = Instant::now() + MAX_IDLE;
        let refused = || not_ready(format!("cannot write ledger {}, the journal of a producer", stored.ledger));
        let mut last = EntryId::NONE;
        for (before, entry) in unanswered.iter().enumerate().skip(written) {
            *bytes += entry.len();
            last = writer.add(encode(before, entry)).map_err(|_| refused())?;
        }
        while writer.pending() > 0 {
            writer.progress().await;
        }
        if writer.last_confirmed() < last {
            return Err(refused());
        }
        if let Some(full) = full {
            self.scalable.discard_journal(&full.stored).await;
        }
        Ok(())
    }

    /// When [`Self::clear_idle`] is due, if there is a ledger.
    pub fn idle_at(&self) -> Option<Instant> {
        self.current.as_ref().map(|current| current.idle_at)
    }

    /// Like [`Self::clear`], but postponed while the ledger could not be replaced.
    pub async fn clear_idle(&mut self) {
        if self.scalable.can_create_journal() {
            self.clear().await;
        } else if let Some(current) = &mut self.current {
            current.idle_at = Instant::now() + MAX_IDLE;
        }
    }

    /// Deletes the ledger, when none of its publishes is needed any more.
    pub async fn clear(&mut self) {
        if let Some(current) = self.current.take() {
            self.scalable.discard_journal(&current.stored).await;
        }
    }
}

impl ScalableTopics {
    pub fn journal(&self, topic: &TopicName, producer: &str) -> Journal<'_> {
        Journal { scalable: self, topic: topic.clone(), producer: producer.to_owned(), current: None }
    }

    /// Lists the journals of one producer or of all, oldest first.
    pub async fn journals(&self, topic: &TopicName, producer: Option<&str>) -> Result<Vec<StoredJournal>, BrokerError> {
        let parent = journals_path(topic);
        let nodes = self.storage.metadata.children(&parent).await.map_err(|error| metadata_error(&parent, error))?;
        let parse = |node: &String| {
            let (_, name) = node.split_once('@')?;
            let journal = StoredJournal { ledger: ledger_of_journal(node)?, path: format!("{parent}/{node}") };
            (producer.is_none() || decode_form(name).as_deref() == producer).then_some(journal)
        };
        let mut journals: Vec<_> = nodes.iter().filter_map(parse).collect();
        journals.sort_unstable();
        Ok(journals)
    }

    /// Fences a journal, and returns the publishes that were unanswered at its last write.
    pub async fn unanswered_publishes(&self, journal: &StoredJournal) -> Result<Vec<Bytes>, BrokerError> {
        match self.read_journal(journal.ledger).await {
            Ok(publishes) => Ok(publishes),
            Err(LedgerError::NotFound { .. }) => Ok(Vec::new()),
            // No publish that only the journal has was confirmed, so this must not lock the producer out.
            Err(error) if error.is_loss() || error.proves_absence() => {
                warn!(node = journal.path, error = %ErrorChain(&error), "the journal of a producer is lost");
                Ok(Vec::new())
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Deletes a journal. One that stays is replayed without effect, or expires.
    pub async fn discard_journal(&self, journal: &StoredJournal) {
        if !matches!(timeout(DELETION_TIMEOUT, Box::pin(self.delete_journal(journal))).await, Ok(Ok(()))) {
            debug!(node = journal.path, "cannot delete the journal of a producer");
        }
    }

    /// Deletes the journals whose producers have stayed away until deduplication forgets them. As there, time without a
    /// running broker does not count.
    pub(super) async fn expire_journals(
        &self,
        topic: &TopicName,
        seen: &Mutex<SeenJournals>,
    ) -> Result<(), BrokerError> {
        let limit = self.config.deduplication.forget_producers_after.saturating_add(2 * MAX_AGE);
        let journals = self.journals(topic, None).await?;
        let before = std::mem::take(&mut *seen.lock());
        for journal in journals {
            let since = before.get(&journal.ledger).copied().unwrap_or_else(Instant::now);
            if since.elapsed() > limit {
                self.discard_journal(&journal).await;
            }
            seen.lock().insert(journal.ledger, since);
        }
        Ok(())
    }

    /// Deletes the journals of a topic that is being deleted.
    pub(super) async fn delete_journals(&self, topic: &Found<Scalable>) -> Result<(), BrokerError> {
        for journal in self.journals(&topic.name().0, None).await? {
            topic.confirm().await?;
            self.delete_journal(&journal).await?;
        }
        Ok(())
    }

    /// During an outage of the metadata store, a producer goes on with the ledger that it has.
    fn can_create_journal(&self) -> bool {
        let sessions = [self.storage.metadata.session(), self.storage.ledgers.store().session()];
        sessions.iter().all(|session| session.current().state == SessionState::Alive)
    }

    /// The ledger is placed like those of the topic's segments.
    async fn create_journal(&self, topic: &TopicName, producer: &str) -> Result<CurrentLedger<'_>, BrokerError> {
        let (ledgers, policies) = (&self.storage.ledgers, self.followed.effective_policies(topic).await?);
        let quorums = policies.persistence.as_ref().map_or(self.storage.config.quorums, |own| {
            quorums_of_policy(own.bookkeeper_ensemble, own.bookkeeper_write_quorum, own.bookkeeper_ack_quorum)
        });
        let groups = policies
            .bookie_affinity
            .as_ref()
            .and_then(|names| Groups::parse(names.primary.as_deref()?, names.secondary.as_deref().unwrap_or_default()));
        let ledger = ledgers.allocate_id().await.map_err(failed)?;
        // The node would outlive a topic that is being deleted.
        self.live_layout(topic).await?;
        let path = format!("{}/{}@{}", journals_path(topic), ledger.0, encode_form(producer));
        let named = self.storage.metadata.put(&path, Bytes::new(), Expected::Any).await;
        named.map_err(|error| metadata_error(&path, error))?;
        let custom = [("component", JOURNAL_COMPONENT), (TOPIC_KEY, topic.as_str()), (NODE_KEY, path.as_str())];
        let mut custom = Vec::from(custom.map(|(key, text)| (key.to_owned(), Bytes::from(text.to_owned()))));
        custom.extend(groups.as_ref().map(Groups::to_custom_metadata));
        let writer = ledgers.write_with(ledger, quorums, self.storage.digest, custom).await.map_err(failed)?;
        let now = Instant::now();
        Ok(CurrentLedger { stored: StoredJournal { ledger, path }, writer, bytes: 0, created: now, idle_at: now })
    }

    async fn read_journal(&self, ledger: LedgerId) -> Result<Vec<Bytes>, LedgerError> {
        let (ledgers, mut publishes) = (&self.storage.ledgers, Vec::new());
        let last = ledgers.open_recover(ledger).await?.last_confirmed;
        if last.is_none() {
            return Ok(publishes);
        }
        let (before, _) = decode(ledgers.read(ledger, last, last, 0).await?[0].payload());
        let mut next = EntryId((last.0 - i64::from(before)).max(0));
        while next <= last {
            for entry in ledgers.read(ledger, next, last, READ_BYTES).await? {
                publishes.push(decode(entry.payload()).1);
                next = next.next();
            }
        }
        Ok(publishes)
    }

    #[expect(clippy::disallowed_methods, reason = "nothing that only a journal has was confirmed")]
    async fn delete_journal(&self, StoredJournal { ledger, path }: &StoredJournal) -> Result<(), BrokerError> {
        self.storage.ledgers.delete(*ledger).await.map_err(failed)?;
        match self.storage.metadata.delete(path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(metadata_error(path, error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Returns the topic and the path of the node that a journal's ledger was created for.
pub(crate) fn owner_of_journal(metadata: &LedgerMetadata) -> Option<(TopicName, &str)> {
    TopicName::parse(metadata.custom_text(TOPIC_KEY)?).ok().zip(metadata.custom_text(NODE_KEY))
}

/// Returns the ledger that the name or the path of a journal's node names.
pub(crate) fn ledger_of_journal(node: &str) -> Option<LedgerId> {
    node.rsplit('/').next()?.split_once('@')?.0.parse().ok().map(LedgerId)
}

fn journals_path(topic: &TopicName) -> String {
    format!("{}/hulse-journals-1", metadata_path(topic))
}

fn encode(before: usize, entry: &[u8]) -> Bytes {
    [&(before as u32).to_be_bytes()[..], entry].concat().into()
}

fn decode(mut stored: Bytes) -> (u32, Bytes) {
    (stored.try_get_u32().unwrap_or(0), stored)
}

fn failed(error: LedgerError) -> BrokerError {
    not_ready(format!("cannot use the journal of a producer: {}", ErrorChain(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_of_version_1_stays_readable() {
        let golden = Bytes::from_static(b"\0\0\x01\x02entry");
        assert_eq!(encode(258, b"entry"), golden);
        assert_eq!(decode(golden), (258, Bytes::from_static(b"entry")));
    }
}
