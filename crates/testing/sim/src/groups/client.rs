//! A consumer that behaves as Kafka's clients do, with one request at a time.

use std::collections::{BTreeMap, BTreeSet};

use kafka_groups::consumer_protocol::{self, NamedPartitions, Subscription};
use kafka_groups::{
    Answer, Call, Commit, ConsumerHeartbeat, GroupError, Identity, Join, Joined, Membership, Offset, Partition,
    Protocol, Reply, Staging, SyncGroup,
};
use rand::RngExt;
use rand::rngs::SmallRng;

pub(super) const TOPIC: &str = "t";
pub(super) const TOPIC_ID: u128 = 1;
pub(super) const PARTITIONS: usize = 6;

/// The timeout of a request that the coordinator answers at once.
pub(super) const TIMEOUT_MS: u64 = 600;

const SESSION_MS: u32 = 3000;
const REBALANCE_MS: u32 = 4000;
const HEARTBEAT_MS: u64 = 300;

/// How long after sending a successful request a client is sure to be a member.
const LEASE_MS: u64 = 2400;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    /// Gives up all partitions before it joins.
    #[default]
    Eager,
    Cooperative,
    /// KIP-848.
    Consumer,
}

#[derive(Default)]
enum Phase {
    #[default]
    Joining,
    Syncing(Joined),
    Running,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Membership,
    Offsets,
    Leave,
}

#[derive(Clone, Copy)]
struct Awaited {
    purpose: Purpose,
    sent_at: u64,
    until: u64,
}

#[derive(Default)]
pub(super) struct Client {
    index: usize,
    /// The number of its last request. It goes on across restarts, and makes ids unique.
    requests: u64,
    kind: Kind,
    member: Membership,
    phase: Phase,
    awaited: Option<Awaited>,
    /// The owned partitions, with the next offset once it has been fetched.
    owned: BTreeMap<i32, Option<i64>>,
    /// The partitions that it claimed when it joined.
    claimed: BTreeSet<i32>,
    /// KIP-848: the next heartbeat reports the owned partitions.
    must_report: bool,
    is_closing: bool,
    lease_until: u64,
    heartbeat_at: u64,
    stalled_until: u64,
}

fn named(partitions: impl Iterator<Item = i32>) -> NamedPartitions {
    [(TOPIC.to_owned(), partitions.collect())].into()
}

/// The leader's assignor. A partition that another member still claims is given to nobody in this generation.
fn assign(joined: &Joined) -> SyncGroup {
    let claims = |(_, metadata): &(Identity, bytes::Bytes)| Subscription::decode(metadata).unwrap_or_default().owned;
    let claims: Vec<NamedPartitions> = joined.members.iter().map(claims).collect();
    let assignment = |rank: usize| {
        let is_free = |partition: &i32| {
            let mut others = claims.iter().enumerate().filter(|(other, _)| *other != rank);
            others.all(|(_, claimed)| !claimed.values().any(|claimed| claimed.contains(partition)))
        };
        consumer_protocol::encode_assignment(&named(
            (rank as i32..PARTITIONS as i32).step_by(claims.len()).filter(is_free),
        ))
    };
    let ranks = joined.members.iter().enumerate();
    let assignments = ranks.map(|(rank, (identity, _))| (identity.member_id.clone(), assignment(rank))).collect();
    SyncGroup { assignments, ..SyncGroup::default() }
}

impl Client {
    /// A third of the seeds has only classic clients, a third only those of KIP-848, and a third both.
    pub(super) fn new(index: usize, seed: u64, random: &mut SmallRng) -> Self {
        let kinds = [Kind::Eager, Kind::Cooperative, Kind::Consumer];
        let kind = kinds[random.random_range([0..2, 2..3, 0..3][(seed % 3) as usize].clone())];
        let identity = Identity { member_id: String::new(), instance_id: (index < 2).then(|| format!("i{index}")) };
        Self { index, kind, member: Membership { identity, generation: 0 }, ..Self::default() }
    }

    /// The process dies without a word, and a new one starts at `at`.
    pub(super) fn restart(&mut self, seed: u64, at: u64, random: &mut SmallRng) {
        // The new process cannot start while a request of the old one is on its way.
        let stalled_until = at.max(self.awaited.map_or(0, |awaited| awaited.sent_at + TIMEOUT_MS));
        let stalled_until = stalled_until.max(self.stalled_until);
        *self = Self { requests: self.requests + 1, stalled_until, ..Self::new(self.index, seed, random) };
    }

    pub(super) fn stall(&mut self, until: u64) {
        self.stalled_until = self.stalled_until.max(until);
    }

    /// Leaves the group in order, and joins it again as a new member.
    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    /// Returns the partitions that the client owns and may be sure of. A stalled one goes on without being sure.
    pub(super) fn reading(&self, now_ms: u64) -> impl Iterator<Item = i32> {
        self.owned.keys().copied().filter(move |_| now_ms < self.lease_until)
    }

    pub(super) fn awaits(&self, number: u64, now_ms: u64) -> bool {
        number == self.requests && self.awaited.is_some_and(|awaited| now_ms < awaited.until)
    }

    /// Returns the next request with its number.
    pub(super) fn poll(&mut self, now_ms: u64, random: &mut SmallRng) -> Option<(u64, Call)> {
        if now_ms < self.stalled_until || self.awaits(self.requests, now_ms) {
            return None;
        }
        if let Some(timed_out) = self.awaited.take() {
            self.on_failure(timed_out.purpose);
        }
        let (purpose, call) = self.next_call(now_ms, random)?;
        let is_parked = matches!(call, Call::Join(_) | Call::Sync(_));
        let until = now_ms + TIMEOUT_MS + if is_parked { REBALANCE_MS.into() } else { 0 };
        self.awaited = Some(Awaited { purpose, sent_at: now_ms, until });
        self.requests += 1;
        Some((self.requests, call))
    }

    fn next_call(&mut self, now_ms: u64, random: &mut SmallRng) -> Option<(Purpose, Call)> {
        let is_running = matches!(self.phase, Phase::Running);
        if is_running && std::mem::take(&mut self.is_closing) {
            self.owned.clear();
            let mut leaving = self.heartbeat();
            leaving.member.generation = if self.member.identity.instance_id.is_some() { -2 } else { -1 };
            return Some(match self.kind {
                Kind::Consumer => (Purpose::Leave, Call::ConsumerHeartbeat(leaving)),
                Kind::Eager | Kind::Cooperative => (Purpose::Leave, Call::Leave(vec![self.member.identity.clone()])),
            });
        }
        // After a stall, the application may well commit before the heartbeat thread has run.
        if is_running && !self.owned.is_empty() && random.random_ratio(1, 4) {
            return Some((Purpose::Offsets, self.consume(random)));
        }
        if now_ms < self.heartbeat_at {
            return None;
        }
        self.heartbeat_at = now_ms + HEARTBEAT_MS;
        let call = match (self.kind, &self.phase) {
            (Kind::Consumer, _) => Call::ConsumerHeartbeat(self.heartbeat()),
            (_, Phase::Joining) => Call::Join(self.join(now_ms)),
            (_, Phase::Syncing(joined)) => Call::Sync(SyncGroup { member: self.member.clone(), ..assign(joined) }),
            (_, Phase::Running) => Call::Heartbeat(self.member.clone()),
        };
        Some((Purpose::Membership, call))
    }

    /// Fetches the offsets that are not known, or else reads on and commits.
    fn consume(&mut self, random: &mut SmallRng) -> Call {
        let partition = |index: &i32| Partition { topic: TOPIC.to_owned(), index: *index };
        let unknown: Vec<_> = self.owned.iter().filter(|(_, at)| at.is_none()).map(|(at, _)| partition(at)).collect();
        if !unknown.is_empty() {
            return Call::Fetch { member: None, partitions: Some(unknown) };
        }
        let producer_id = (self.requests * 10 + self.index as u64) as i64;
        let staging = random.random_ratio(1, 4).then_some(Staging { producer_id, outcomes: 0 });
        let metadata = staging.map_or(String::new(), |_| producer_id.to_string());
        let advance = |(index, position): (&i32, &mut Option<i64>)| {
            let offset = *position.insert(position.unwrap_or(0) + 1);
            (partition(index), Offset { offset, metadata: metadata.clone(), ..Offset::default() })
        };
        let offsets = self.owned.iter_mut().map(advance).collect();
        Call::Commit(Commit { member: self.member.clone(), offsets, retention_ms: None, staging })
    }

    fn join(&mut self, now_ms: u64) -> Join {
        if self.kind == Kind::Eager || self.lease_until <= now_ms {
            self.owned.clear();
        }
        self.claimed = self.owned.keys().copied().collect();
        let subscription = Subscription { topics: [TOPIC.to_owned()].into(), owned: named(self.owned.keys().copied()) };
        Join {
            identity: self.member.identity.clone(),
            new_member_id: format!("m{}-{}", self.index, self.requests),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: REBALANCE_MS,
            protocol_type: consumer_protocol::PROTOCOL_TYPE.to_owned(),
            protocols: vec![Protocol { name: "simple".to_owned(), metadata: subscription.encode() }],
            can_repeat: self.index != 3,
            can_skip_assignment: self.index == 0,
            ..Join::default()
        }
    }

    fn heartbeat(&mut self) -> ConsumerHeartbeat {
        if self.member.identity.member_id.is_empty() {
            self.member.identity.member_id = format!("m{}-{}", self.index, self.requests);
        }
        let is_full = std::mem::take(&mut self.must_report) || self.member.generation == 0;
        ConsumerHeartbeat {
            member: self.member.clone(),
            rebalance_timeout_ms: is_full.then_some(REBALANCE_MS),
            names: is_full.then(|| [TOPIC.to_owned()].into()),
            owned: is_full.then(|| self.owned.keys().map(|index| (TOPIC_ID, *index)).collect()),
            session_timeout_ms: SESSION_MS,
            heartbeat_interval_ms: HEARTBEAT_MS as u32,
            ..ConsumerHeartbeat::default()
        }
    }

    fn on_failure(&mut self, purpose: Purpose) {
        match (purpose, &self.phase) {
            (Purpose::Offsets, _) => {}
            (Purpose::Leave, _) => self.start_again(true),
            (Purpose::Membership, Phase::Syncing(_)) => self.phase = Phase::Joining,
            (Purpose::Membership, Phase::Joining | Phase::Running) => self.must_report = true,
        }
    }

    fn start_again(&mut self, with_new_id: bool) {
        self.owned.clear();
        (self.phase, self.member.generation) = (Phase::Joining, 0);
        if with_new_id {
            self.member.identity.member_id.clear();
        }
    }

    fn take_assignment(&mut self, assigned: &BTreeSet<i32>) {
        self.owned = assigned.iter().map(|index| (*index, self.owned.get(index).copied().flatten())).collect();
    }

    /// Returns whether the client has learnt that it is no longer a member.
    pub(super) fn on_reply(&mut self, number: u64, reply: Reply, now_ms: u64) -> Result<bool, String> {
        let is_awaited = self.awaits(number, now_ms);
        let Some(Awaited { purpose, sent_at, .. }) = self.awaited.take_if(|_| is_awaited) else { return Ok(false) };
        match (purpose, reply) {
            (Purpose::Leave, _) => self.start_again(true),
            (Purpose::Offsets, Ok(Answer::Offsets(offsets))) => {
                for fetched in offsets.into_iter().filter(|fetched| !fetched.is_unstable) {
                    self.owned.insert(fetched.partition.index, Some(fetched.committed.unwrap_or_default().offset));
                }
            }
            (Purpose::Offsets, _) => {}
            (_, Ok(Answer::Done)) => self.lease_until = sent_at + LEASE_MS,
            (_, Ok(Answer::MemberIdRequired(id))) => (self.member.identity.member_id, self.heartbeat_at) = (id, 0),
            (_, Ok(Answer::Joined(joined))) => {
                (self.member.identity.member_id, self.member.generation) =
                    (joined.member_id.clone(), joined.generation);
                (self.phase, self.heartbeat_at) = (Phase::Syncing(joined), 0);
            }
            (_, Ok(Answer::Synced { assignment, .. })) => {
                let decoded = consumer_protocol::decode_assignment(&assignment).map_err(|error| error.to_string())?;
                let assigned = decoded.partitions.into_values().flatten().collect();
                if self.lease_until <= now_ms {
                    self.owned.clear();
                }
                self.take_assignment(&assigned);
                self.phase = if self.claimed.is_subset(&assigned) { Phase::Running } else { Phase::Joining };
                self.lease_until = sent_at + LEASE_MS;
            }
            (_, Ok(Answer::Reconciled { epoch, assignment, .. })) => {
                (self.member.generation, self.phase, self.lease_until) = (epoch, Phase::Running, sent_at + LEASE_MS);
                let assigned = assignment.map(|all| all.into_iter().map(|(_, index)| index).collect::<BTreeSet<_>>());
                if let Some(assigned) = assigned.filter(|assigned| !assigned.iter().eq(self.owned.keys())) {
                    self.take_assignment(&assigned);
                    self.must_report = true;
                }
            }
            (_, Err(GroupError::NotCoordinator | GroupError::UnreleasedInstance)) => self.on_failure(purpose),
            (_, Err(GroupError::RebalanceInProgress)) => self.phase = Phase::Joining,
            (_, Err(GroupError::IllegalGeneration | GroupError::FencedMemberEpoch)) => {
                self.start_again(false);
                return Ok(true);
            }
            (_, Err(GroupError::UnknownMember)) => {
                self.start_again(self.kind != Kind::Consumer);
                return Ok(true);
            }
            // No two processes share an instance id here, so being fenced for it would end a client without cause.
            (_, unexpected) => return Err(format!("client {} was answered {unexpected:?}", self.index)),
        }
        Ok(false)
    }
}
