//! The list of a topic's ledgers, and the nodes that a new topic needs.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::label::{Label, LedgerKind};
use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{LedgerId, LedgerState};
use broker_types::{Bundles, RESTORED_PROPERTY};
use managed_ledger::formats::{KeyValue, LedgerInfo, ManagedLedgerInfo};
use managed_ledger::unknown::MANAGED_LEDGER_INFO;
use managed_ledger::{
    CREATED_MS, LAST_LEDGER, MAX_MESSAGES_PER_LEDGER, NEXT_INDEX, has_offsets, last_ledger, record_skipped,
};
use policies::{Policies, TenantInfo};
use prost::Message;
use pulsar_proto::TopicName;
use serde_json::json;

use super::remainders::insert_thinned;
use super::{Labels, Note, Planner};
use crate::Error;
use crate::backup::{CLUSTERS, TOPICS, below, is_non_partitioned};

/// More than the creation of a topic takes, with the difference between two clocks. Older unlisted ledgers are orphans.
const CREATION_MS: u64 = 600_000;

/// More messages than one topic takes in a millisecond.
const MAX_MESSAGES_PER_MS: u64 = 10_000;

/// What has become of a topic since the backup.
pub(super) struct History {
    pub topic: TopicName,
    pub path: String,
    /// See [`Label::created_ms`].
    pub created_ms: u64,
    /// The last ledger of an earlier topic with this name, if one was deleted after the backup.
    pub replaced_after: Option<i64>,
    /// The ledgers that are nowhere any more, each with its last entry.
    pub gone: BTreeMap<i64, i64>,
    pub first_ledger: Option<i64>,
    /// The first ledger with entries that the backup did not have.
    pub first_recovered: Option<i64>,
}

impl History {
    pub(super) fn may_be_from(&self, created_ms: u64) -> bool {
        self.created_ms == created_ms || self.created_ms == 0 || created_ms == 0
    }
}

impl Planner<'_> {
    pub(super) fn topic(&mut self, name: &str, labels: &Labels<'_>) -> Result<(), Error> {
        let (path, stored) = (format!("{TOPICS}/{name}"), self.backup.topic(name)?);
        let topic = TopicName::from_managed_ledger_name(name).map_err(|_| Error::Node(path.clone()))?;
        let mut info = stored.clone().unwrap_or_default();
        let labels = &self.without_deleted(&info, labels);
        if stored.is_none() && (is_heartbeat(&topic) || labels.is_empty()) {
            return Ok(());
        }
        let mut history = History {
            topic: topic.clone(),
            path: path.clone(),
            created_ms: number(&info, CREATED_MS),
            replaced_after: None,
            gone: BTreeMap::new(),
            first_ledger: None,
            first_recovered: None,
        };
        let last_listed = last_id(&info);
        self.append_traced(&mut info, labels, &mut history);
        insert_thinned(&mut info, labels, &history, last_listed);
        self.locate_all(name, &mut info, labels, &mut history);
        // The compacted ledger may be all that is left of the log, and new offsets must follow those in it.
        if let Some(label) = labels.values().rfind(|label| label.kind() == LedgerKind::Compacted)
            && info.ledger_info.is_empty()
            && label.next_index > number(&info, NEXT_INDEX)
        {
            set_number(&mut info, NEXT_INDEX, label.next_index);
        }
        // Ledgers in a store that was not searched can be attached later, and any topic may then be read by offset.
        let may_get_ledgers = !self.objects.unchecked.is_empty() && super::cursors::is_of_users(&topic);
        if (has_offsets(&info) || may_get_ledgers)
            && info.terminated_position.is_none()
            && self.may_lack_its_end(&info, labels)
        {
            // With the time, the offsets also pass those that followed an earlier restore of this backup.
            let elapsed_ms = self.options.now_ms.unsigned_abs().saturating_sub(self.backup.taken_ms);
            let known = number(&info, NEXT_INDEX);
            let next = known + MAX_MESSAGES_PER_LEDGER + elapsed_ms * MAX_MESSAGES_PER_MS;
            set_number(&mut info, NEXT_INDEX, next);
            record_skipped(&mut info, known..next);
            self.note(Note::Recover, format!("{topic}: its last offset is unknown, so offsets continue at {next}"));
        }
        let is_new = stored.is_none() || history.replaced_after.is_some();
        if is_new && is_non_partitioned(&topic) {
            info.properties.push(KeyValue { key: RESTORED_PROPERTY.to_owned(), value: "true".to_owned() });
        }
        if stored.as_ref() != Some(&info) {
            // The log may have gone on since the backup.
            info.properties.retain(|property| property.key != LAST_LEDGER);
            let unknown = self.backup.nodes.get(&path).map(|old| MANAGED_LEDGER_INFO.unknown(old)).unwrap_or_default();
            self.plan.nodes.insert(path, MANAGED_LEDGER_INFO.with_unknown(info.encode_to_vec(), &unknown).into());
        }
        if stored.is_none() {
            self.note(Note::Create, format!("topic {topic}"));
        }
        if is_new {
            self.create_parents(&topic)?;
        }
        self.count_partitions(&history, labels, is_new)?;
        self.cursors(&history, labels)
    }

    /// Whether a topic may have had entries after those that were found. Its oldest ones are trimmed first, so any that
    /// is known to exist shows that the later ones do too.
    fn may_lack_its_end(&self, info: &ManagedLedgerInfo, labels: &Labels<'_>) -> bool {
        let exists = |ledger: &LedgerInfo| self.is_whole(ledger.stored_in()) || self.objects.unchecked.is_empty();
        let has_entries = info.ledger_info.iter().any(|ledger| ledger.entries() > 0 && exists(ledger))
            || info.ledger_info.is_empty() && labels.values().any(|label| label.kind() == LedgerKind::Compacted);
        !has_entries || self.has_unknown_ledgers
    }

    /// Leaves out the ledgers of a topic with this name that was deleted before the backup, which bookies keep for a
    /// while. If the backup knows a ledger id of the topic, that higher id does it.
    fn without_deleted<'l>(&self, info: &ManagedLedgerInfo, labels: &Labels<'l>) -> Labels<'l> {
        let mut labels = labels.clone();
        if last_id(info) < 0 {
            // A topic takes the id of its first ledger before it writes its node, so the backup may begin in between.
            let was_being_created = |ledger: i64, label: &Label| {
                label.created_ms.saturating_add(CREATION_MS) >= self.backup.taken_ms
                    && self.backup.nodes.contains_key(&ledger_path(LedgerId(ledger)))
            };
            let live = labels.iter().filter(|(id, label)| self.backup.is_new(**id) || was_being_created(**id, label));
            let times = live.map(|(_, label)| label.created_ms).chain([number(info, CREATED_MS)]);
            let times = BTreeSet::from_iter(times.filter(|ms| *ms > 0));
            labels.retain(|ledger, label| self.backup.is_new(*ledger) || times.contains(&label.created_ms));
        }
        labels
    }

    /// Appends the ledgers that follow those of the backup.
    fn append_traced(&mut self, info: &mut ManagedLedgerInfo, labels: &Labels<'_>, history: &mut History) {
        let later = labels.range(last_id(info) + 1..).filter(|(_, label)| label.kind() == LedgerKind::Messages);
        for (&ledger_id, label) in later {
            // Whatever drops out below stays on its bookies as an orphan.
            self.kept.insert(ledger_id);
            let previous = label.after.and_then(|at| info.ledger_info.iter().rposition(|it| it.ledger_id == at.ledger));
            if let Some(previous) = previous {
                // No entry was confirmed in the ledgers between the two.
                info.ledger_info.truncate(previous + 1);
            } else if !history.may_be_from(label.created_ms) {
                self.note(
                    Note::Gone,
                    format!("{}: deleted and created again; the newer one is restored", history.topic),
                );
                (history.replaced_after, history.gone) = (Some(last_id(info)), BTreeMap::new());
                *info = ManagedLedgerInfo::default();
            }
            history.gone.extend(label.after.map(|after| (after.ledger, after.entry)));
            info.ledger_info.push(LedgerInfo { ledger_id, ..LedgerInfo::default() });
            if label.created_ms > 0 {
                history.created_ms = label.created_ms;
                set_number(info, CREATED_MS, label.created_ms);
            }
        }
    }

    fn locate_all(&mut self, name: &str, info: &mut ManagedLedgerInfo, labels: &Labels<'_>, history: &mut History) {
        let remainders = self.remainders(labels, history);
        let (topic, mut ledgers, mut entries) = (&history.topic, 0, 0);
        for listed in std::mem::take(&mut info.ledger_info) {
            let id = listed.ledger_id;
            let itself = self.locate(name, &LedgerInfo { remainder: None, ..listed.clone() });
            let Some(mut located) = self.choose_copy(&listed, itself, &remainders) else {
                history.gone.extend(listed.entries.filter(|count| *count > 0).map(|count| (id, count - 1)));
                continue;
            };
            history.gone.remove(&id);
            let was_replaced = listed.remainder.is_some() && located.stored_in() != listed.stored_in();
            if was_replaced && self.survey.ledgers.get(&listed.stored_in()).is_some_and(|found| found.label.is_none()) {
                // What is left of it has no header, and so becomes an untraced ledger.
                self.kept.remove(&listed.stored_in());
            }
            if located.offload_context.as_ref().is_some_and(|copy| copy.bookkeeper_deleted()) {
                self.kept.remove(&id);
                let copy =
                    self.objects.new.get(&id).filter(|copy| copy.info.offload_context == located.offload_context);
                if let Some(next) = copy.and_then(|copy| copy.next_index) {
                    set_number(info, NEXT_INDEX, next.max(number(info, NEXT_INDEX)));
                }
            } else if let Some(found) = self.survey.ledgers.get(&located.stored_in()) {
                self.kept.insert(located.stored_in());
                if found.missing > 0 {
                    self.note(
                        Note::Lost,
                        format!("{topic}: {} entries of ledger {id} are on no bookie", found.missing),
                    );
                }
            }
            if located.entries.is_some() {
                located.timestamp = listed.timestamp.filter(|ms| *ms > 0).or(Some(self.options.now_ms));
            }
            if located.entries() > listed.entries() {
                history.first_recovered.get_or_insert(id);
                (ledgers, entries) = (ledgers + 1, entries + located.entries());
            }
            info.ledger_info.push(located);
        }
        if entries > 0 {
            self.note(
                Note::Recover,
                format!("{topic}: {entries} entries in {ledgers} ledgers that were open or are new"),
            );
        }
        if let Some((first, last)) = history.gone.keys().next().zip(history.gone.keys().last()) {
            let count = history.gone.len();
            self.note(Note::Gone, format!("{topic}: at least {count} ledgers from {first} to {last} were trimmed, or are in storage that was not searched"));
        }
        history.first_ledger = info.ledger_info.first().map(|first| first.ledger_id);
    }

    /// Returns where a ledger is now, or `None` if it is nowhere.
    fn locate(&self, name: &str, listed: &LedgerInfo) -> Option<LedgerInfo> {
        let (id, mut info) = (listed.ledger_id, listed.clone());
        if let Some(mut copy) = info.offload_context.take_if(|copy| copy.is_offloaded())
            && !self.objects.gone.contains(&copy.uuid())
        {
            if !self.is_whole(id) {
                copy.bookkeeper_deleted = Some(true);
            }
            return Some(LedgerInfo { offload_context: Some(copy), ..info });
        }
        let on_bookies = self.survey.ledgers.get(&id).map(|found| found.metadata.state);
        if let Some(LedgerState::Closed { last_entry, length }) = on_bookies {
            (info.entries, info.size) = (Some(last_entry.0 + 1), Some(length as i64));
        }
        let copy = self.objects.new.get(&id).filter(|copy| {
            let is_ours = copy.label.is_some() || listed.entries.is_none_or(|count| count == copy.info.entries());
            // A copy may not have been verified yet while the bookies still have the whole ledger.
            let is_needed = !self.is_whole(id) || (copy.label.is_some() && copy.info.entries > info.entries);
            copy.managed_ledger == name && is_ours && is_needed
        });
        copy.map(|copy| copy.info.clone()).or(on_bookies.map(|_| info))
    }

    /// Creates the tenant and the namespace, unless a configuration store has them.
    fn create_parents(&mut self, topic: &TopicName) -> Result<(), Error> {
        let clusters = below(&self.backup.nodes, CLUSTERS).map(|(name, _)| name);
        let clusters: BTreeSet<&str> = clusters.filter(|name| *name != "global" && !name.contains('/')).collect();
        let Some(first) = clusters.first() else { return Ok(()) };
        let cluster = self.options.cluster.clone().or((clusters.len() == 1).then(|| (*first).to_owned()));
        let own = Vec::from_iter(cluster.clone());
        let tenant =
            TenantInfo { admin_roles: Some(Vec::new()), allowed_clusters: own.clone(), ..TenantInfo::default() };
        let policies =
            Policies { replication_clusters: own, bundles: Some(Bundles::even(4).data()), ..Policies::default() };
        for (kind, name, value) in
            [("tenant", topic.tenant(), json!(tenant)), ("namespace", topic.namespace_str(), json!(policies))]
        {
            let node = self.plan.nodes.entry(format!("/admin/policies/{name}")).or_default();
            if node.is_empty() {
                cluster.as_ref().ok_or_else(|| Error::NoClusterName(topic.namespace_str().to_owned()))?;
                *node = value.to_string().into();
                self.note(Note::Create, format!("{kind} {name}, without policies and permissions"));
            }
        }
        Ok(())
    }
}

/// Whether the topic belongs to a broker's health check.
pub(super) fn is_heartbeat(topic: &TopicName) -> bool {
    topic.tenant() == "pulsar" && topic.namespace_str().contains(':')
}

fn number(info: &ManagedLedgerInfo, key: &str) -> u64 {
    info.properties.iter().find(|pair| pair.key == key).and_then(|pair| pair.value.parse().ok()).unwrap_or(0)
}

fn set_number(info: &mut ManagedLedgerInfo, key: &str, value: u64) {
    info.properties.retain(|pair| pair.key != key);
    info.properties.push(KeyValue { key: key.to_owned(), value: value.to_string() });
}

/// Returns the id of the last ledger of a topic, which may have been trimmed, or -1.
fn last_id(info: &ManagedLedgerInfo) -> i64 {
    info.ledger_info.last().map(|last| last.ledger_id).or(last_ledger(info).map(|last| last.0)).unwrap_or(-1)
}
