//! Decides what a restore writes. This module does no I/O.

pub(crate) mod cursors;
mod layouts;
mod partitions;
mod remainders;
#[cfg(test)]
mod tests;
mod topics;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use bookkeeper_proto::label::{Label, LedgerKind};
use bookkeeper_proto::ledger_path::{ledger_path, parse_ledger_path};
use broker_types::{COMPACTION_CURSOR, HOLDING_CURSOR, HOLDING_PROPERTY};
use managed_ledger::remainder::is_remainder;
use serde_json::Value;

use crate::backup::{Nodes, below};
use crate::survey::mark_untraced;
use crate::{Backup, Error, Objects, Survey};

/// What the operator has chosen.
#[derive(Clone, Debug, Default)]
pub struct PlanOptions {
    /// The cluster of namespaces that must be created. It is needed only if the backup has several.
    pub cluster: Option<String>,
    /// Whether topics get the subscription that suspends their policies until the operator accepts the restore.
    pub holds: bool,
    /// Recovered ledgers count as closed at this time, so that retention errs on the side of keeping them.
    pub now_ms: i64,
}

/// The nodes of the restored store, and how they differ from the backup.
#[derive(Default)]
pub struct Plan {
    pub(crate) nodes: Nodes,
    notes: Vec<(Note, String)>,
    /// The number of topics that get the holding subscription, by namespace.
    held_topics: BTreeMap<String, usize>,
    searched: Vec<String>,
}

/// The kinds of lines in a plan, the gravest last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Note {
    Recover,
    Create,
    Gone,
    Unchecked,
    Untraced,
    Lost,
}

/// The labelled ledgers of one managed ledger or schema, by id.
type Labels<'a> = BTreeMap<i64, &'a Label>;

struct Planner<'a> {
    backup: &'a Backup,
    survey: &'a Survey,
    objects: &'a Objects,
    options: &'a PlanOptions,
    plan: Plan,
    /// The ledgers that get metadata, if bookies have them. Garbage collection deletes all others.
    kept: BTreeSet<i64>,
    /// A bookie was left out or a new ledger has no label, so any topic may lack its last ledgers.
    has_unknown_ledgers: bool,
}

impl Plan {
    pub(crate) fn unchanged(nodes: Nodes) -> Plan {
        Plan { nodes, ..Plan::default() }
    }

    /// Reconciles a backup with what is stored.
    pub fn new(backup: &Backup, survey: &Survey, objects: &Objects, options: &PlanOptions) -> Result<Plan, Error> {
        let (ledgers, nodes): (Nodes, Nodes) =
            backup.nodes.clone().into_iter().partition(|(path, _)| parse_ledger_path(path).is_some());
        let kept = ledgers.keys().filter_map(|path| parse_ledger_path(path)).map(|ledger| ledger.0).collect();
        let plan = Plan { nodes, searched: Vec::from_iter(objects.searched.clone()), ..Plan::default() };
        let has_unknown_ledgers = !survey.left_out.is_empty()
            || survey.ledgers.iter().any(|(ledger, found)| found.label.is_none() && backup.is_new(*ledger));
        let mut planner = Planner { backup, survey, objects, options, plan, kept, has_unknown_ledgers };
        let mut topics: BTreeMap<_, _> = backup.topics().map(|name| (name, Labels::new())).collect();
        let mut schemas: BTreeMap<_, _> = below(&backup.nodes, "/schemas").map(|(id, _)| (id, Labels::new())).collect();
        let on_bookies = survey.ledgers.iter().map(|(ledger, found)| (ledger, &found.label));
        for (ledger, label) in on_bookies.chain(objects.new.iter().map(|(ledger, copy)| (ledger, &copy.label))) {
            if let Some(label) = label {
                let owners = if label.kind() == LedgerKind::Schema { &mut schemas } else { &mut topics };
                owners.entry(&label.owner).or_default().insert(*ledger, label);
            }
        }
        topics.iter().try_for_each(|(name, labels)| planner.topic(name, labels))?;
        planner.layouts()?;
        planner.unused_partitions();
        if options.holds {
            planner.hold_namespaces();
        }
        schemas.iter().for_each(|(id, labels)| planner.schema(id, labels));
        Ok(planner.finish())
    }

    /// Describes the plan to the operator.
    pub fn lines(&self) -> Vec<String> {
        let line = |(note, text): &(Note, String)| format!("{:<10}{text}", format!("{note:?}").to_uppercase());
        let mut lines: Vec<String> = self.notes.iter().map(line).collect();
        for (namespace, topics) in &self.held_topics {
            lines.push(format!(
                "nothing expires in {topics} topics and in new ones until you accept the restore: hulse admin namespaces unsubscribe -s {HOLDING_CURSOR} {namespace}"
            ));
        }
        let searched = if self.searched.is_empty() { "none".to_owned() } else { self.searched.join(", ") };
        lines.push(format!("searched offload stores: {searched}; for any other, give the brokers' --conf"));
        lines.push("not recoverable: changes after the backup to namespace policies, permissions and properties; subscriptions without a ledger".to_owned());
        let count = |kind| self.notes.iter().filter(|(note, _)| *note == kind).count();
        let [gone, untraced, lost] = [Note::Gone, Note::Untraced, Note::Lost].map(count);
        let doubt = match count(Note::Unchecked) {
            0 => String::new(),
            unchecked => format!("; {unchecked} unchecked, so messages may be missing"),
        };
        lines.push(format!(
            "plan: write {} nodes; {gone} gone, {untraced} untraced, {lost} lost{doubt}",
            self.nodes.len()
        ));
        lines
    }
}

/// Adds [`HOLDING_PROPERTY`] to the node of a namespace, unless that is malformed.
pub(crate) fn held_policies(node: &[u8]) -> Option<bytes::Bytes> {
    let mut policies = serde_json::from_slice::<Value>(node).ok().filter(Value::is_object)?;
    let properties @ (Value::Null | Value::Object(_)) = &mut policies["properties"] else { return None };
    properties[HOLDING_PROPERTY] = "true".into();
    Some(policies.to_string().into())
}

impl Planner<'_> {
    fn note(&mut self, note: Note, text: String) {
        self.plan.notes.push((note, text));
    }

    fn is_whole(&self, ledger: i64) -> bool {
        self.survey.ledgers.get(&ledger).is_some_and(|found| found.missing == 0)
    }

    /// The entry of a schema's newest version lists all earlier ones.
    fn schema(&mut self, id: &str, labels: &Labels<'_>) {
        let path = format!("/schemas/{id}");
        let stored = self.backup.nodes.get(&path).and_then(|value| schemas::ledgers_of_locator(value));
        let new = labels.keys().rev().filter(|ledger| self.backup.is_new(**ledger));
        let new = Vec::from_iter(new.filter_map(|id| Some((*id, self.survey.ledgers.get(id)?.last_payload.clone()?))));
        let newest = new.first().and_then(|(id, entry)| schemas::locator_of_entry(LedgerId(*id), entry.clone()));
        // Bookies still have the ledger of a version that has lost a race, or whose schema was deleted.
        let contents = BTreeSet::from_iter(
            new.iter().filter_map(|(_, entry)| schemas::locator_of_entry(LedgerId(0), entry.clone())),
        );
        let versions =
            BTreeSet::from_iter(contents.iter().map(|node| schemas::ledgers_of_locator(node).map(|all| all.len())));
        if versions.len() < contents.len() {
            self.note(
                Note::Untraced,
                format!("schema {id}: several ledgers claim one version; check the restored one"),
            );
        }
        let Some(ledgers) = newest.as_deref().and_then(schemas::ledgers_of_locator).or(stored) else { return };
        let (whole, gone): (BTreeSet<_>, _) = ledgers.iter().map(|ledger| ledger.0).partition(|id| self.is_whole(*id));
        if whole.is_empty() {
            self.plan.nodes.remove(&path);
            return self.note(Note::Gone, format!("schema {id}: deleted after the backup"));
        }
        if !gone.is_empty() {
            self.note(Note::Lost, format!("schema {id}: the versions in the ledgers {gone:?}"));
        }
        if let Some(locator) = newest {
            self.plan.nodes.insert(path, locator);
            self.note(Note::Recover, format!("schema {id}: {} versions", whole.len()));
        }
        self.kept.extend(whole);
    }

    /// Keeps the restored policies of namespaces from removing the backlogs of topics that are created later.
    fn hold_namespaces(&mut self) {
        for (path, node) in &mut self.plan.nodes {
            if let Some(name) = path.strip_prefix("/admin/policies/")
                && name.contains('/')
                && name != "pulsar/system"
                && let Some(held) = held_policies(node)
            {
                *node = held;
                self.plan.held_topics.entry(name.to_owned()).or_default();
            }
        }
    }

    fn note_unchecked(&mut self) {
        let Objects { searched, unchecked, unreadable, .. } = self.objects;
        unchecked.iter().for_each(|text| self.note(Note::Unchecked, text.clone()));
        for ledger in unreadable {
            if !self.is_whole(*ledger) {
                self.note(Note::Unchecked, format!("objects of ledger {ledger} are unfinished or corrupt"));
            }
        }
        if searched.is_empty() && unchecked.is_empty() && self.plan.notes.iter().any(|(note, _)| *note == Note::Gone) {
            let text = "tiered storage, if there is any: neither the backup nor the configuration names a store";
            self.note(Note::Unchecked, text.to_owned());
        }
    }

    fn finish(mut self) -> Plan {
        for (ledger, found) in &self.survey.ledgers {
            let mut metadata = Cow::Borrowed(&found.metadata);
            if found.label.is_none() && self.kept.insert(*ledger) {
                // Brokers read the header of each remainder that no topic names, and would fail on this one for ever.
                if is_remainder(&metadata) {
                    mark_untraced(metadata.to_mut());
                }
                self.note(
                    Note::Untraced,
                    format!("ledger {ledger} has no label; it is kept for `hulse shell readledger`"),
                );
            }
            if self.kept.contains(ledger) {
                let path = ledger_path(LedgerId(*ledger));
                let unknown =
                    self.backup.nodes.get(&path).map(|old| bookkeeper_proto::LedgerMetadata::unknown_fields(old));
                self.plan.nodes.insert(path, metadata.encode_with(&unknown.unwrap_or_default()));
            }
        }
        for (ledger, copy) in &self.objects.new {
            if copy.label.is_none() && self.backup.is_new(*ledger) {
                let text = format!(
                    "the objects of ledger {ledger}, written for {}, have no label of this cluster",
                    copy.managed_ledger
                );
                self.note(Note::Untraced, text);
            }
        }
        self.note_unchecked();
        for bookie in &self.survey.left_out {
            self.note(
                Note::Lost,
                format!("what only bookie {bookie} has received since the backup; it deletes that if it returns"),
            );
        }
        self.plan.notes.sort();
        self.plan
    }
}
