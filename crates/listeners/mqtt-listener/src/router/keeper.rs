//! Keeps the backlogs of the routed sessions in one partition of the log, wherever their clients are. No I/O.
//!
//! A *keeper* learns filters and progress from the records that its partition writes, and adds *checkpoints*: the
//! backlogs that have changed, and then how far their topic has been routed. An entry that a client acknowledges before
//! the next checkpoint costs no record. One durable subscription on each topic, the *holder*, keeps its entries.
//!
//! Invariants:
//!
//! - After any prefix of the records, an entry that waits is in a stored span, or after the stored position.
//! - The holder acknowledges only what a durable checkpoint shows that nobody waits for.
//! - A checkpoint precedes the record of each filter, so a replay gives no filter an entry from before it.
//! - A topic has its record before its holder is created, and until that is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker::api::{Account, Charge, LogRecord, Position, Purpose, TenantBudget, TopicName};
use runtime::HashMap;
use tokio::sync::Notify;

use super::backlog::{Backlog, Span};
use super::index::{Located, Page};
use super::releasing::Releases;
use super::table::{Audience, Link, Member, Table};
use super::waiting::{Waiting, Writing};
use crate::names::Subscription;
use crate::records::{self, Contents, KeeperRecord, SessionKey, StoredBacklog};

#[derive(Default)]
pub(super) struct Keeper {
    pub(super) partition: u32,
    pub(super) ids: HashMap<SessionKey, u64>,
    /// The role lists of the sessions that have several roles.
    pub(super) roles: HashMap<SessionKey, Arc<str>>,
    /// The topics that the next checkpoint writes, and those whose holders may move after it.
    unwritten: Vec<TopicName>,
    unsettled: BTreeSet<TopicName>,
    removals: Vec<LogRecord>,
    /// Asks for a checkpoint at once.
    pub(super) hurry: Arc<Notify>,
}

/// What a keeper has of one topic.
pub(super) struct Kept {
    backlogs: BTreeMap<u64, Box<Waiting>>,
    /// The floor of each backlog that has one.
    floors: BTreeSet<(Position, u64)>,
    /// The members whose backlogs have changed since the last checkpoint, and those whose permission is not known.
    unwritten: BTreeSet<u64>,
    unchecked: BTreeSet<u64>,
    /// The members with new pages, which may have to leave the memory.
    unplaced: BTreeSet<u64>,
    is_unwritten: bool,
    pub(super) holder: Link,
    /// Up to where the holder may acknowledge. `None` until the topic has a durable record.
    pub(super) durable_floor: Option<Position>,
    pub(super) acknowledged: Position,
    pub(super) releases: Releases,
    /// A position at which the holder has all that the topic has. It is locked while the holder goes back.
    pub(super) start: Arc<tokio::sync::Mutex<Position>>,
    /// Whether the holder has been opened as [incidental](crate::subscription_names::is_incidental), and whether a
    /// filter that names the topic is on its way.
    pub(super) is_incidental: bool,
    pub(super) is_named: bool,
    memory: Charge,
}

impl Keeper {
    pub(super) fn forget(&mut self, topic: &TopicName, kept: &Kept, members: &HashMap<u64, Member>) {
        for (waiting, member) in kept.backlogs.iter().filter_map(|(id, one)| Some((one, members.get(id)?))) {
            self.removals.extend(waiting.removals(&member.key, topic));
        }
        self.removals.push(records::routed(topic, None));
    }
}

impl Kept {
    pub(super) fn new(memory: &TenantBudget, topic: &TopicName) -> Box<Kept> {
        Box::new(Kept {
            backlogs: BTreeMap::new(),
            floors: BTreeSet::new(),
            unwritten: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            unplaced: BTreeSet::new(),
            is_unwritten: false,
            holder: Link::Closed,
            durable_floor: None,
            acknowledged: Position::EARLIEST,
            releases: Releases::new(),
            start: Arc::new(tokio::sync::Mutex::new(Position::EARLIEST)),
            is_incidental: false,
            is_named: false,
            memory: memory.account(topic.tenant(), Purpose::Stored).empty_charge(),
        })
    }

    pub(super) fn push(&mut self, id: u64, entry: Span) {
        if !self.backlogs.contains_key(&id) {
            self.unchecked.insert(id);
        }
        self.change(id, |waiting, _| waiting.push(entry));
    }

    pub(super) fn is_awaited(&self) -> bool {
        !self.floors.is_empty()
    }

    /// Returns the position up to which nobody waits, if the topic has been routed up to `through`.
    pub(super) fn floor(&self, through: Position) -> Position {
        self.floors.first().map_or(through, |(floor, _)| through.min(*floor))
    }

    pub(super) fn note_change(&mut self, topic: &TopicName, of: Audience, keepers: &mut BTreeMap<Audience, Keeper>) {
        if !std::mem::replace(&mut self.is_unwritten, true)
            && let Some(keeper) = keepers.get_mut(&of)
        {
            keeper.unwritten.push(topic.clone());
        }
    }

    /// Changes a backlog, and has the next checkpoint write it.
    fn change(&mut self, id: u64, change: impl FnOnce(&mut Waiting, &Account)) {
        self.measure(id, change);
        self.unwritten.insert(id);
    }

    /// Changes a backlog, and follows its floor and its memory.
    fn measure(&mut self, id: u64, change: impl FnOnce(&mut Waiting, &Account)) {
        let waiting = self.backlogs.entry(id).or_insert_with(|| Box::new(Waiting::new()));
        let (old_floor, old_bytes) = (waiting.backlog.floor(), waiting.bytes());
        change(waiting, self.memory.account());
        let (floor, bytes) = (waiting.backlog.floor(), waiting.bytes());
        if floor != old_floor {
            if let Some(old) = old_floor {
                self.floors.remove(&(old, id));
                self.releases.note_progress(old);
            }
            self.floors.extend(floor.map(|floor| (floor, id)));
        }
        if bytes != old_bytes {
            self.memory.force_resize(self.memory.amount() + bytes - old_bytes);
        }
    }

    /// Writes a backlog to the log.
    fn write(&mut self, id: u64, writing: Writing<'_>) {
        self.measure(id, |waiting, _| waiting.write(writing));
        self.unplaced.extend(self.backlogs[&id].index.has_unplaced_pages().then_some(id));
    }

    /// See [`Waiting::place_pages`].
    fn place_pages(&mut self, through: Position) {
        for id in std::mem::take(&mut self.unplaced) {
            self.measure(id, |waiting, memory| waiting.place_pages(through, memory));
            self.unplaced.extend(self.backlogs[&id].index.has_unplaced_pages().then_some(id));
        }
    }

    fn remove(&mut self, id: u64) -> Option<Box<Waiting>> {
        self.measure(id, |waiting, _| waiting.backlog.spans.clear());
        self.unwritten.remove(&id);
        self.unchecked.remove(&id);
        self.unplaced.remove(&id);
        self.backlogs.remove(&id)
    }
}

impl Table {
    /// Adds the keeper of a partition that has been replayed.
    pub(super) fn add_keeper(&mut self, partition: u32, contents: &mut Contents) -> Audience {
        let audience = Audience(self.new_id());
        let roles = contents.sessions.iter().filter_map(|(key, one)| Some((key.clone(), one.header.roles.clone()?)));
        self.keepers.insert(audience, Keeper { partition, roles: roles.collect(), ..Keeper::default() });
        for (key, session) in &contents.sessions {
            for one in session.subscriptions.iter().filter(|one| one.is_routed) {
                self.set_stored_filter(audience, key, one.filter.text(), Some(one.clone()));
            }
        }
        for (topic, through) in std::mem::take(&mut contents.routed) {
            self.want(&topic, audience, Some(through), true);
            if let Some((kept, _)) = self.changing(&topic, audience) {
                kept.durable_floor = Some(Position::EARLIEST);
                // The last owner may have acknowledged ranges.
                kept.releases.sent = 1;
            }
        }
        let mut removals = Vec::new();
        for StoredBacklog { key, topic, backlog, is_checked, index } in std::mem::take(&mut contents.backlogs) {
            // The last owner may have begun an epoch that no span shows.
            self.epoch = backlog.spans.iter().map(|span| span.stamp.epoch + 1).fold(self.epoch, u64::max);
            let Some((id, (kept, _))) = self.id_of(audience, &key).zip(self.changing(&topic, audience)) else {
                removals.push(key.backlog(&topic, None));
                continue;
            };
            let (is_empty, mut stored) = (backlog.spans.is_empty(), contents.pages.get_mut(&(key, topic)));
            let numbers = index.as_ref().map_or(0..0, |head| head.pages.clone());
            let is_complete =
                numbers.clone().all(|number| stored.as_ref().is_some_and(|all| all.contains_key(&number)));
            let pages =
                numbers.take_while(|_| is_complete).map_while(|number| stored.as_mut()?.remove(&number)).collect();
            kept.measure(id, |waiting, memory| *waiting = Waiting::restore(backlog, index, pages, memory));
            kept.unchecked.extend((!is_checked).then_some(id));
            kept.unwritten.extend((is_empty || !is_complete).then_some(id));
        }
        // A crash or an earlier release has left these pages.
        for ((key, topic), pages) in std::mem::take(&mut contents.pages) {
            removals.extend(pages.into_keys().map(|number| key.page(&topic, number, None)));
        }
        if let Some(keeper) = self.keepers.get_mut(&audience) {
            keeper.removals = removals;
        }
        self.must_sweep = true;
        audience
    }

    pub(super) fn remove_keeper(&mut self, audience: Audience) {
        let Some(keeper) = self.keepers.remove(&audience) else { return };
        keeper.ids.into_values().for_each(|id| self.remove_member(id));
        for topic in Vec::from_iter(self.sources.keys().cloned()) {
            self.remove_tap(&topic, audience);
        }
    }

    /// Appends what the log, whose last durable entry is at `log_end`, must store for a record of a session.
    pub(super) fn apply(
        &mut self,
        audience: Audience,
        (meaning, record): (KeeperRecord, LogRecord),
        log_end: Position,
        out: &mut Vec<LogRecord>,
    ) {
        match meaning {
            KeeperRecord::Roles(key, roles) => {
                out.push(record);
                if let Some(keeper) = self.keepers.get_mut(&audience) {
                    keeper.roles.remove(&key);
                    keeper.roles.extend(roles.map(|roles| (key, roles)));
                }
            }
            KeeperRecord::Filter(key, text, subscription) => {
                if subscription.is_some() {
                    self.checkpoint(audience, log_end, out);
                }
                out.push(record);
                self.set_stored_filter(audience, &key, &text, subscription);
            }
            KeeperRecord::Progress(key, topic, progress) => {
                // An older removal must not follow this record.
                out.extend(self.keepers.get_mut(&audience).into_iter().flat_map(|keeper| keeper.removals.drain(..)));
                if let Some((id, kept)) = self.advance(audience, &key, &topic, progress) {
                    kept.write(id, Writing { key: &key, topic: &topic, is_checked: true, log_end, out });
                }
            }
        }
    }

    /// Notes progress that the next checkpoint stores.
    pub(super) fn note_progress(&mut self, audience: Audience, key: &SessionKey, topic: &TopicName, progress: Backlog) {
        self.advance(audience, key, topic, progress);
    }

    /// Replaces the keeper's copies of a session's key and filters with the session's own, which saves memory.
    pub(super) fn deduplicate(
        &mut self,
        audience: Audience,
        key: &SessionKey,
        filters: &[Arc<Subscription>],
    ) -> Option<()> {
        let ids = &mut self.keepers.get_mut(&audience)?.ids;
        let id = ids.remove(key)?;
        ids.insert(key.clone(), id);
        let member = self.members.get_mut(&id)?;
        member.key = key.clone();
        for own in filters {
            let at = member.filters.partition_point(|copy| copy.since_ms < own.since_ms);
            if let Some(copy) = member.filters.get_mut(at).filter(|copy| *copy == own) {
                *copy = Arc::clone(own);
            }
        }
        Some(())
    }

    /// Returns what waits for a session, as far as the topic has been routed.
    pub(super) fn backlog_of(&mut self, audience: Audience, key: &SessionKey, topic: &TopicName) -> Option<Backlog> {
        let (id, tap) = (self.id_of(audience, key), self.tap(topic, audience)?);
        let (through, kept) = (tap.through?, tap.kept.as_ref()?);
        let backlog =
            id.and_then(|id| kept.backlogs.get(&id)).map_or(Backlog::empty(through), |one| one.backlog.clone());
        Some(Backlog { through: through.max(backlog.through), ..backlog })
    }

    pub(super) fn checkpoint(&mut self, audience: Audience, log_end: Position, out: &mut Vec<LogRecord>) {
        let Some(keeper) = self.keepers.get_mut(&audience) else { return };
        out.append(&mut keeper.removals);
        for topic in std::mem::take(&mut keeper.unwritten) {
            let tap = self.sources.get_mut(&topic).and_then(|source| source.tap(audience));
            let Some((through, kept)) = tap.and_then(|tap| tap.through.zip(tap.kept.as_mut())) else { continue };
            let mut removals = Vec::new();
            for id in std::mem::take(&mut kept.unwritten) {
                let Some((waiting, member)) = kept.backlogs.get(&id).zip(self.members.get(&id)) else { continue };
                let (is_empty, key) = (waiting.backlog.spans.is_empty(), &member.key);
                if is_empty && waiting.backlog.through <= through {
                    removals.extend(waiting.removals(key, &topic));
                    kept.remove(id);
                    continue;
                }
                let is_checked = !kept.unchecked.contains(&id);
                if let Some(most) = self.max_backlog {
                    kept.measure(id, |waiting, _| self.dropped += waiting.limit(most));
                }
                kept.write(id, Writing { key, topic: &topic, is_checked, log_end, out });
                kept.unwritten.extend(is_empty.then_some(id));
            }
            out.push(records::routed(&topic, Some(through)));
            // Without the new position, an empty backlog keeps a replay from repeating what the client has had.
            out.append(&mut removals);
            kept.is_unwritten = false;
            keeper.unsettled.insert(topic);
        }
    }

    /// Returns the page of a session's index that has its next entry after a position.
    pub(super) fn locate(
        &mut self,
        of: Audience,
        key: &SessionKey,
        topic: &TopicName,
        after: Position,
    ) -> Option<Located> {
        let id = self.id_of(of, key)?;
        self.tap(topic, of)?.kept.as_ref()?.backlogs.get(&id)?.index.locate(after)
    }

    pub(super) fn put_back(&mut self, of: Audience, key: &SessionKey, topic: &TopicName, page: &Page) -> Option<()> {
        let id = self.id_of(of, key)?;
        let kept = self.tap(topic, of)?.kept.as_mut().filter(|kept| kept.backlogs.contains_key(&id))?;
        kept.measure(id, |waiting, _| waiting.index.put_back(page));
        Some(())
    }

    /// Returns how many entries wait in each topic, for each of these sessions.
    pub(super) fn count_backlogs(&self, of: Audience, keys: &[&SessionKey]) -> Vec<Vec<(TopicName, u64)>> {
        let places = BTreeMap::from_iter((0..).zip(keys).filter_map(|(at, key)| Some((self.id_of(of, key)?, at))));
        let mut counts = vec![Vec::new(); keys.len()];
        for (topic, source) in &self.sources {
            let Some(kept) = source.taps.iter().find(|tap| tap.audience == of).and_then(|tap| tap.kept.as_ref()) else {
                continue;
            };
            let mut count = |id: &u64| {
                let found: Option<(&usize, _)> = places.get(id).zip(kept.backlogs.get(id));
                if let Some((at, waiting)) = found.filter(|(_, waiting)| !waiting.backlog.spans.is_empty()) {
                    counts[*at].push((topic.clone(), waiting.count()));
                }
            };
            if kept.backlogs.len() < places.len() {
                kept.backlogs.keys().for_each(&mut count);
            } else {
                places.keys().for_each(&mut count);
            }
        }
        counts
    }

    /// Returns the floors that hold once the next checkpoint is durable, or `None` if none is needed.
    pub(super) fn floors(&mut self, audience: Audience) -> Option<Vec<(TopicName, Position)>> {
        let keeper = self.keepers.get_mut(&audience)?;
        let (mut topics, has_removals) = (std::mem::take(&mut keeper.unsettled), !keeper.removals.is_empty());
        topics.extend(keeper.unwritten.iter().cloned());
        let floors = Vec::from_iter(topics.into_iter().filter_map(|topic| {
            // Only the target of a rule has entries that a session with a backlog does not want.
            let is_target = self.rules.is_target(&topic);
            let tap = self.tap(&topic, audience)?;
            let (kept, through) = (tap.kept.as_mut()?, tap.through?);
            let (floor, backlogs) = (kept.floor(through), kept.backlogs.values().map(Box::as_ref));
            if is_target && matches!(kept.holder, Link::Open(_)) && kept.releases.look((floor, through), backlogs) {
                self.keepers.get_mut(&audience)?.unsettled.insert(topic.clone());
            }
            Some((topic, floor))
        }));
        (has_removals || !floors.is_empty()).then_some(floors)
    }

    /// Has the entries that nobody waits for found again, and returns the state of that search.
    pub(super) fn restart_releases(&mut self, audience: Audience, topic: &TopicName) -> Option<&mut Releases> {
        if self.rules.is_target(topic) {
            self.keepers.get_mut(&audience)?.unsettled.insert(topic.clone());
        }
        let releases = &mut self.tap(topic, audience)?.kept.as_mut()?.releases;
        releases.restart();
        Some(releases)
    }

    pub(super) fn settle(&mut self, audience: Audience, floors: Vec<(TopicName, Position)>) {
        for (topic, floor) in floors {
            let is_target = self.rules.is_target(&topic);
            if let Some(kept) = self.tap(&topic, audience).and_then(|tap| tap.kept.as_mut()) {
                kept.durable_floor = Some(floor);
                kept.releases.settle();
                let is_examined = is_target && matches!(kept.holder, Link::Open(_));
                kept.place_pages(if is_examined { kept.releases.reached } else { Position::LATEST });
                self.changed.insert(topic);
            }
        }
    }

    /// Returns the sessions that have got a backlog in a topic for which their permission is not known.
    pub(super) fn unchecked(&mut self, audience: Audience, topic: &TopicName) -> Vec<SessionKey> {
        let kept = self.sources.get_mut(topic).and_then(|source| source.tap(audience)?.kept.as_ref());
        let ids = kept.into_iter().flat_map(|kept| &kept.unchecked);
        ids.filter_map(|id| Some(self.members.get(id)?.key.clone())).collect()
    }

    pub(super) fn stored_filters(&self, audience: Audience, key: &SessionKey) -> Vec<Arc<Subscription>> {
        self.id_of(audience, key).map_or_else(Vec::new, |id| self.members[&id].filters.clone())
    }

    pub(super) fn on_checked(&mut self, audience: Audience, key: &SessionKey, topic: &TopicName, is_permitted: bool) {
        if let Some((id, (kept, _))) = self.id_of(audience, key).zip(self.changing(topic, audience))
            && kept.unchecked.remove(&id)
        {
            kept.unwritten.insert(id);
            if !is_permitted {
                self.remove_backlog(audience, key, id, topic);
            }
        }
    }

    /// Progress up to [`Position::LATEST`] covers what has been routed so far.
    fn advance(
        &mut self,
        of: Audience,
        key: &SessionKey,
        topic: &TopicName,
        mut progress: Backlog,
    ) -> Option<(u64, &mut Kept)> {
        let (id, epoch) = (self.id_of(of, key)?, self.epoch);
        let (kept, through) = self.changing(topic, of)?;
        if progress.through == Position::LATEST {
            progress.through = through;
            progress.spans.iter_mut().for_each(|span| span.last = through);
            progress.spans.retain(|span| span.after < through);
        }
        kept.unchecked.remove(&id);
        kept.change(id, |waiting, _| waiting.advance(progress, epoch));
        Some((id, kept))
    }

    fn id_of(&self, audience: Audience, key: &SessionKey) -> Option<u64> {
        self.keepers.get(&audience)?.ids.get(key).copied()
    }

    /// Includes a topic in the next checkpoint, and also returns how far it has been routed.
    fn changing(&mut self, topic: &TopicName, audience: Audience) -> Option<(&mut Kept, Position)> {
        let tap = self.sources.get_mut(topic)?.tap(audience)?;
        let (kept, through) = (tap.kept.as_mut()?, tap.through?);
        kept.note_change(topic, audience, &mut self.keepers);
        Some((kept, through))
    }

    fn remove_backlog(&mut self, audience: Audience, key: &SessionKey, id: u64, topic: &TopicName) {
        if let Some(removed) = self.changing(topic, audience).and_then(|(kept, _)| kept.remove(id))
            && let Some(keeper) = self.keepers.get_mut(&audience)
        {
            keeper.removals.extend(removed.removals(key, topic));
        }
    }

    fn set_stored_filter(&mut self, audience: Audience, key: &SessionKey, text: &str, new: Option<Subscription>) {
        let (is_added, known) = (new.is_some(), self.id_of(audience, key));
        let Some(id) = known.or_else(|| is_added.then(|| self.add_member(audience, key.clone(), None))) else { return };
        self.set_filter(id, text, new.map(Arc::new));
        if !is_added {
            let waits = |kept: &Kept| kept.backlogs.contains_key(&id);
            let unread = self.sources.iter().filter(|(topic, source)| {
                source.taps.iter().filter_map(|tap| tap.kept.as_deref()).any(waits)
                    && !self.members[&id].reads(&self.rules, topic)
            });
            for topic in Vec::from_iter(unread.map(|(topic, _)| topic.clone())) {
                self.remove_backlog(audience, key, id, &topic);
            }
        }
        let Some(keeper) = self.keepers.get_mut(&audience) else { return };
        if self.members[&id].filters.is_empty() {
            keeper.ids.remove(key);
            self.remove_member(id);
        } else {
            keeper.ids.insert(key.clone(), id);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::names::{Filter, default_scope};
    use crate::rules::Rules;

    fn routed(filter: &str) -> Subscription {
        let filter = Filter::parse(filter.into(), &default_scope()).unwrap();
        let options = mqtt_proto::SubscribeOptions::from_byte(1).unwrap();
        Subscription { is_routed: true, ..Subscription::new(filter, options, 1) }
    }

    /// Replays a log, and routes the entries again. Each is given as the session that wants it.
    fn replay(log: &[LogRecord], topic: &TopicName, entries: &[&SessionKey]) -> (Table, Audience) {
        let (mut table, mut contents) =
            (Table::new(Rules::default(), TenantBudget::new("", 1 << 20)), Contents::default());
        for (key, value) in BTreeMap::from_iter(log.iter().map(|record| (&record.key, &record.value))) {
            value.iter().for_each(|value| contents.add(key, value.clone()).unwrap());
        }
        let audience = table.add_keeper(0, &mut contents);
        table.sources.get_mut(topic).unwrap().read = Some(Position::EARLIEST);
        (0..).zip(entries).for_each(|(number, key)| route(&mut table, audience, topic, number, key));
        (table, audience)
    }

    fn route(table: &mut Table, audience: Audience, topic: &TopicName, number: i64, key: &SessionKey) {
        let (entry, budget) = (Bytes::new(), broker::api::TenantBudget::new("test", 0));
        let mut entry = crate::router::inbox::SharedEntry::new(&entry, 0, &budget);
        table.route(topic, Position::new(1, number), &mut entry, &[table.id_of(audience, key).unwrap()]);
    }

    #[test]
    fn a_backlog_keeps_its_topic_although_its_rule_is_lost() {
        let (topic, key) = (default_scope().topic("fleet").unwrap(), SessionKey { role: None, client_id: "a".into() });
        let subscription = routed("d/1");
        let log = [key.subscription("d/1", Some(&subscription)), records::routed(&topic, Some(Position::EARLIEST))];
        let (mut table, audience) = replay(&log, &topic, &[&key]);
        for has_ended in [false, true] {
            (0..10).for_each(|_| table.sweep());
            assert_eq!(table.tap(&topic, audience).unwrap().has_ended(), has_ended);
            table.set_stored_filter(audience, &key, "d/1", None);
        }
    }

    #[test]
    fn a_crash_after_any_record_loses_nothing_and_repeats_no_recorded_progress() {
        let topic = default_scope().topic("t").unwrap();
        let keys = ["a", "b", "c"].map(|id| SessionKey { role: None, client_id: id.into() });
        let subscription = routed("#");
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut log = Vec::from_iter(keys.iter().map(|key| key.subscription("#", Some(&subscription))));
            log.push(records::routed(&topic, Some(Position::EARLIEST)));
            let ((mut table, audience), mut entries) = (replay(&log, &topic, &[]), Vec::new());
            let (mut had, mut recorded, mut held) = ([-1; 3], [-1; 3], Position::EARLIEST);
            for number in 0..60 {
                entries.push(&keys[random.random_range(0..3)]);
                route(&mut table, audience, &topic, number, entries[number as usize]);
                let (who, durable, before) = (random.random_range(0..3), log.len(), (recorded, held));
                had[who] = random.random_range(had[who]..=number);
                let progress = Backlog::empty(Position::new(1, had[who]));
                match random.random_range(0..3) {
                    0 => table.note_progress(audience, &keys[who], &topic, progress),
                    1 => {
                        let record = keys[who].progress(&topic, &progress);
                        table.apply(
                            audience,
                            (KeeperRecord::of(&record).unwrap(), record),
                            Position::EARLIEST,
                            &mut log,
                        );
                        recorded[who] = had[who];
                    }
                    _ => {
                        held = table.floors(audience).unwrap()[0].1;
                        table.checkpoint(audience, Position::EARLIEST, &mut log);
                    }
                }
                for length in durable..=log.len() {
                    let (mut next, audience) = replay(&log[..length], &topic, &entries);
                    for (number, key) in (0..).zip(&entries) {
                        let (who, at) = (keys.iter().position(|one| one == *key).unwrap(), Position::new(1, number));
                        let spans = next.backlog_of(audience, key, &topic).unwrap().spans;
                        let waits = spans.iter().any(|span| span.after < at && at <= span.last);
                        let is_right = if waits { number > before.0[who] && at > before.1 } else { number <= had[who] };
                        assert!(is_right, "seed {seed}, entry {number}");
                    }
                }
            }
        }
    }
}
