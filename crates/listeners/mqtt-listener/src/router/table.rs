//! Who wants what, and how far each topic has been routed. No I/O: `driver` opens the consumers that this asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker::api::discarding::{DiscardCounts, Reason, Unit};
use broker::api::{BrokerError, Position, TenantBudget, TopicName};
use gateway::ConsumerId;
use parking_lot::Mutex;
use runtime::HashMap;
use tracing::warn;

use super::backlog::{Span, Stamp};
use super::inbox::{Inbox, SharedEntry};
use super::keeper::{Keeper, Kept};
use super::tree::Tree;
use crate::acl::{Acl, Readable, Rights};
use crate::listener::ACL_GRACE_DAYS;
use crate::names::{self, Subscription, path_of};
use crate::records::{Actor, SessionKey};
use crate::rules::Rules;
use crate::topic_index::Waiting;

/// A tap that no filter wants ends after this many sweeps. A filter may be on its way from another broker.
const UNWANTED_SWEEPS: u8 = 3;

/// The members that get a topic from one position: all connections, or the sessions of one keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Audience(pub(super) u64);

pub(super) struct Table {
    pub(super) rules: Rules,
    pub(super) epoch: u64,
    pub(super) members: HashMap<u64, Member>,
    pub(super) tree: Tree,
    pub(super) sources: HashMap<TopicName, Box<Source>>,
    pub(super) keepers: BTreeMap<Audience, Keeper>,
    /// The topics whose consumers may have to change, and the consumers that are no longer needed.
    pub(super) changed: BTreeSet<TopicName>,
    pub(super) unused: Vec<ConsumerId>,
    pub(super) must_sweep: bool,
    /// Counts the filters that have been added.
    pub(super) additions: u64,
    pub(super) acl: Option<Arc<Acl>>,
    has_warned_of_acl: bool,
    /// The most entries that wait for a session in a topic, and how many have been dropped for that.
    pub(super) max_backlog: Option<u64>,
    pub(super) dropped: u64,
    /// How many of those the broker has counted as discarded.
    counted: u64,
    memory: TenantBudget,
    last_id: u64,
}

/// A connection, or a stored session.
pub(super) struct Member {
    pub(super) audience: Audience,
    pub(super) key: SessionKey,
    pub(super) filters: Vec<Arc<Subscription>>,
    /// Set only once a filter has stored other names than the present ACL file allows it.
    rights: Option<Rights>,
    /// `None` for a stored session.
    inbox: Option<Arc<Mutex<Inbox>>>,
}

/// A topic or partition that is read.
#[derive(Default)]
pub(super) struct Source {
    pub(super) taps: Vec<Tap>,
    pub(super) reader: Link,
    /// The position of the reader, if it is known.
    pub(super) read: Option<Position>,
    /// The topic is being asked for its end.
    pub(super) is_locating: bool,
    /// The next opening may create the topic.
    pub(super) creates: bool,
    /// There was a sign of the topic since the last opening began.
    pub(super) may_exist: bool,
    pub(super) publishers: Vec<Waiting>,
}

/// The reading of one topic for one audience.
pub(super) struct Tap {
    pub(super) audience: Audience,
    /// The position up to which it has been routed. `None` begins at the end of the topic.
    pub(super) through: Option<Position>,
    /// The first value of `through`.
    pub(super) origin: Option<Position>,
    pub(super) permission: Permission,
    /// The tap stays while this has a clone.
    pub(super) lease: Arc<()>,
    pub(super) unwanted_sweeps: u8,
    /// The entry after which the topic reports its traffic again.
    pub(super) end: Option<Position>,
    /// Set for the audience of a keeper.
    pub(super) kept: Option<Box<Kept>>,
}

/// Whether some member may consume the topic. Until that is known, nothing is read or kept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    Unknown,
    Asked,
    Granted,
}

#[derive(Default)]
pub(super) enum Link {
    #[default]
    Closed,
    Opening(ConsumerId),
    Open(ConsumerId),
    /// It is opened again later.
    Failed(Box<BrokerError>),
    /// Its subscription is being created or deleted.
    Busy,
}

impl Audience {
    pub(crate) const CONNECTIONS: Audience = Audience(0);
}

impl Link {
    /// Returns the consumer that must be closed.
    pub(super) fn close(&mut self) -> Option<ConsumerId> {
        if let Link::Opening(id) | Link::Open(id) = std::mem::take(self) { Some(id) } else { None }
    }
}

impl Member {
    pub(super) fn reads(&self, rules: &Rules, topic: &TopicName) -> bool {
        self.filters.iter().any(|one| rules.filter_reads(&one.filter, topic))
    }

    /// Returns since when the filters read a topic.
    pub(super) fn reads_since(&self, rules: &Rules, topic: &TopicName) -> Option<u64> {
        self.filters.iter().filter(|one| rules.filter_reads(&one.filter, topic)).map(|one| one.oldest_ms()).min()
    }

    pub(super) fn generation(&self) -> u64 {
        self.filters.last().map_or(0, |one| one.since_ms)
    }
}

impl Source {
    pub(super) fn tap(&mut self, audience: Audience) -> Option<&mut Tap> {
        self.taps.iter_mut().find(|tap| tap.audience == audience)
    }

    /// The position from which the topic must be read.
    pub(super) fn needed(&self) -> Option<Position> {
        self.taps.iter().filter(|tap| tap.permission == Permission::Granted).filter_map(|tap| tap.through).min()
    }

    /// Gives a position to the taps that have none.
    pub(super) fn locate(&mut self, end: Position) {
        self.taps.iter_mut().filter(|tap| tap.through.is_none()).for_each(|tap| tap.begin(Some(end)));
    }
}

impl Tap {
    fn begin(&mut self, start: Option<Position>) {
        (self.through, self.origin) = (start, start);
    }

    pub(super) fn has_ended(&self) -> bool {
        let is_drained = self.end.is_some() && self.end <= self.through;
        Arc::strong_count(&self.lease) == 1 && (is_drained || self.unwanted_sweeps >= UNWANTED_SWEEPS)
    }

    /// Whether the audience gets every entry that is stored from now on, whatever fails.
    pub(super) fn is_ready(&self) -> bool {
        let is_held = self.kept.as_ref().is_none_or(|kept| matches!(kept.holder, Link::Open(_)));
        self.permission == Permission::Granted && self.through.is_some() && is_held
    }
}

impl Table {
    pub(super) fn new(rules: Rules, memory: TenantBudget) -> Table {
        let (members, tree, sources, keepers, changed, unused) = Default::default();
        Table {
            rules,
            epoch: 0,
            members,
            tree,
            sources,
            keepers,
            changed,
            unused,
            must_sweep: false,
            additions: 0,
            acl: None,
            has_warned_of_acl: false,
            max_backlog: None,
            dropped: 0,
            counted: 0,
            memory,
            last_id: 0,
        }
    }

    pub(super) fn count_dropped(&mut self, discards: &DiscardCounts) {
        if let Some(most) = self.max_backlog {
            discards.note(
                Reason::SessionLimit { most },
                Unit::Entries,
                self.dropped - std::mem::replace(&mut self.counted, self.dropped),
            );
        }
    }

    pub(super) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn add_member(&mut self, audience: Audience, key: SessionKey, inbox: Option<Arc<Mutex<Inbox>>>) -> u64 {
        let id = self.new_id();
        self.members.insert(id, Member { audience, key, filters: Vec::with_capacity(1), rights: None, inbox });
        id
    }

    pub(super) fn actor_of(&self, member: &Member) -> Actor {
        match &member.inbox {
            Some(inbox) => Actor { key: member.key.clone(), roles: inbox.lock().roles.clone() },
            None => self.stored_actor(member.audience, &member.key),
        }
    }

    pub(super) fn stored_actor(&self, audience: Audience, key: &SessionKey) -> Actor {
        let roles = self.keepers.get(&audience).and_then(|keeper| keeper.roles.get(key));
        Actor { key: key.clone(), roles: roles.or(key.role.as_ref()).cloned() }
    }

    pub(super) fn remove_member(&mut self, id: u64) {
        for one in self.members.remove(&id).into_iter().flat_map(|member| member.filters) {
            self.tree.remove(one.filter.scope.namespace.as_str(), one.filter.path(), id);
            self.must_sweep = true;
        }
    }

    /// Adds, replaces or removes a filter. The filters of a member are ordered by their age.
    pub(super) fn set_filter(&mut self, id: u64, text: &str, new: Option<Arc<Subscription>>) {
        let Some(Member { filters, key, rights, .. }) = self.members.get_mut(&id) else { return };
        let old = filters.iter().position(|one| one.filter.text() == text).map(|at| filters.remove(at));
        if let Some(new) = new {
            self.additions += 1;
            if new.readable != Readable::of(self.acl.as_deref(), key, &new.filter) {
                *rights = Some(Rights::of(self.acl.as_deref(), key));
            }
            self.tree.insert(new.filter.scope.namespace.as_str(), new.filter.path(), id);
            filters.insert(filters.partition_point(|one| one.since_ms <= new.since_ms), new);
        }
        // A filter can be written with and without its scope.
        if let Some(old) = old.as_ref().map(|old| &old.filter)
            && !filters.iter().any(|one| one.filter.path() == old.path() && one.filter.scope == old.scope)
        {
            self.tree.remove(old.scope.namespace.as_str(), old.path(), id);
            self.must_sweep = true;
        }
    }

    /// Appends the members whose filters match a name in a topic, and who may read it or keep it from an earlier ACL.
    pub(super) fn find(&mut self, topic: &TopicName, path: &str, found: &mut Vec<u64>) {
        let earlier = found.len();
        self.tree.find(topic.namespace_str(), path, found);
        if self.acl.is_some() {
            let mut keeps = |member: &Member| {
                let mut own =
                    member.filters.iter().filter(|one| one.filter.scope.namespace.as_str() == topic.namespace_str());
                let present = member.rights.as_ref().zip(own.clone().next());
                let is_allowed = present.map(|(rights, any)| rights.may_read(&any.filter.scope, path));
                let is_kept = is_allowed == Some(true)
                    || own.any(|one| one.readable.includes(path) && names::matches(one.filter.path(), path));
                if is_kept && is_allowed == Some(false) && !std::mem::replace(&mut self.has_warned_of_acl, true) {
                    warn!(
                        client_id = &*member.key.client_id,
                        name = path,
                        grace_days = ACL_GRACE_DAYS,
                        "mqttAclFile forbids names that stored sessions have kept so far: absent clients keep them \
                         during the grace period, and connected ones lose them; if the file is wrong, correct it and restart"
                    );
                }
                is_kept
            };
            found.extract_if(earlier.., |id| !self.members.get(id).is_some_and(&mut keeps)).for_each(drop);
        }
    }

    /// Returns the members that read a topic, of one audience or of all. For the target of a rule, it looks at each.
    pub(super) fn readers_of(&self, topic: &TopicName, audience: Option<Audience>) -> impl Iterator<Item = &Member> {
        let (is_target, mut named) = (self.rules.is_target(topic), Vec::new());
        if let Some(path) = path_of(topic).filter(|_| !is_target) {
            self.tree.find(topic.namespace_str(), &path, &mut named);
        }
        let all = self.members.values().take_while(move |_| is_target);
        named.into_iter().filter_map(|id| self.members.get(&id)).chain(all).filter(move |member| {
            audience.is_none_or(|one| one == member.audience) && (!is_target || member.reads(&self.rules, topic))
        })
    }

    pub(super) fn tap(&mut self, topic: &TopicName, audience: Audience) -> Option<&mut Tap> {
        self.sources.get_mut(topic)?.tap(audience)
    }

    pub(super) fn through(&self, topic: &TopicName, audience: Audience) -> Option<Position> {
        self.sources.get(topic)?.taps.iter().find(|tap| tap.audience == audience)?.through
    }

    /// Makes sure that an audience has a tap on a topic. A new one begins after `start`. Returns `None` if the
    /// audience's keeper has closed.
    pub(super) fn want(
        &mut self,
        topic: &TopicName,
        audience: Audience,
        start: Option<Position>,
        is_permitted: bool,
    ) -> Option<&mut Source> {
        let is_kept = self.keepers.contains_key(&audience);
        if !is_kept && audience != Audience::CONNECTIONS {
            return None;
        }
        let source = self.sources.entry(topic.clone()).or_default();
        if source.tap(audience).is_none() {
            let (kept, lease) = (is_kept.then(|| Kept::new(&self.memory, topic)), Arc::new(()));
            let (permission, through, origin) = (Permission::Unknown, None, None);
            source.taps.reserve_exact(1);
            source.taps.push(Tap { audience, through, origin, permission, lease, unwanted_sweeps: 0, end: None, kept });
        }
        let tap = source.tap(audience)?;
        if tap.through.is_none() {
            tap.begin(start);
        }
        if is_permitted {
            tap.permission = Permission::Granted;
        }
        (tap.unwanted_sweeps, tap.end) = (0, None);
        if matches!(source.reader, Link::Failed(_)) {
            source.reader = Link::Closed;
        }
        source.may_exist = true;
        self.changed.insert(topic.clone());
        Some(source)
    }

    pub(super) fn remove_tap(&mut self, topic: &TopicName, audience: Audience) {
        let Some(source) = self.sources.get_mut(topic) else { return };
        for mut kept in source.taps.extract_if(.., |tap| tap.audience == audience).filter_map(|tap| tap.kept) {
            self.unused.extend(kept.holder.close());
            if let Some(keeper) = self.keepers.get_mut(&audience) {
                keeper.forget(topic, &kept, &self.members);
            }
        }
        if source.taps.is_empty() {
            self.unused.extend(source.reader.close());
            self.sources.remove(topic);
        }
    }

    /// Notes which taps no filter wants.
    pub(super) fn sweep(&mut self) {
        self.must_sweep = false;
        let taps = self.sources.iter().flat_map(|(topic, of)| of.taps.iter().map(|tap| (topic.clone(), tap.audience)));
        for (topic, audience) in Vec::from_iter(taps) {
            let is_read = self.readers_of(&topic, Some(audience)).next().is_some();
            let Some(tap) = self.tap(&topic, audience) else { continue };
            // A missing rule is no proof that the backlogs in its topic are unwanted.
            let is_wanted = is_read || tap.kept.as_deref().is_some_and(Kept::is_awaited);
            let is_leased = Arc::strong_count(&tap.lease) > 1;
            tap.unwanted_sweeps = if is_wanted || is_leased { 0 } else { tap.unwanted_sweeps.saturating_add(1) };
            if !is_wanted || tap.end.is_some() {
                self.must_sweep = true;
                self.changed.insert(topic);
            }
        }
    }

    /// Hands an entry to `members`, whose filters match it, unless their audience has had it.
    pub(super) fn route(
        &mut self,
        topic: &TopicName,
        position: Position,
        entry: &mut SharedEntry<'_>,
        members: &[u64],
    ) {
        let Some(source) = self.sources.get_mut(topic) else { return };
        // A tap that is behind the reader must not skip what lies between. The reader starts again for it.
        let Some(read) = source.read.replace(source.read.map_or(position, |read| read.max(position))) else { return };
        let is_next = |tap: &&mut Tap| {
            tap.permission == Permission::Granted && tap.through.is_some_and(|at| (read..position).contains(&at))
        };
        for (id, member) in members.iter().filter_map(|id| Some((*id, self.members.get(id)?))) {
            let Some(tap) = source.tap(member.audience).filter(is_next) else { continue };
            let span = Span::of_entry(position, Stamp { epoch: self.epoch, generation: member.generation() });
            if let Some(inbox) = &member.inbox {
                inbox.lock().push(topic, span, entry);
            } else if let Some(kept) = &mut tap.kept {
                kept.push(id, span);
            }
        }
        for tap in source.taps.iter_mut().filter(is_next) {
            tap.through = Some(position);
            if let Some(kept) = &mut tap.kept {
                kept.note_change(topic, tap.audience, &mut self.keepers);
            } else if tap.end.is_some() {
                self.changed.insert(topic.clone());
            }
        }
    }
}
