//! The rules of the coordinator, driven through its events.

mod assignors;
mod classic;
mod consumer;
mod formats;
mod limits;
mod offsets;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::consumer_protocol::{self, NamedPartitions, Subscription};
use crate::*;

const NOW: Now = Now { monotonic_ms: 0, unix_ms: 1_000_000, doubt_ms: 0 };
const SESSION_MS: u32 = 10_000;
const REBALANCE_MS: u32 = 30_000;
const RETENTION_MS: u64 = 100_000;

/// The only topic that exists.
const TOPIC: &str = "persistent://a/b/t";
const TOPIC_ID: TopicId = 1;

/// A coordinator with one group, `g`, and its log.
struct Harness {
    config: Config,
    coordinator: Coordinator,
    now: Now,
    log: Vec<Record>,
    /// Whether batches become durable at once.
    is_writing: bool,
    partitions: u32,
    tokens: u64,
    replies: BTreeMap<u64, Reply>,
}

impl Harness {
    fn new() -> Self {
        let config = Config {
            session_timeouts_ms: 1000..=60_000,
            initial_rebalance_delay_ms: 0,
            offsets_retention_ms: RETENTION_MS,
            retention_check_interval_ms: 1000,
            max_batch_bytes: 1 << 20,
            confirms_reads: false,
        };
        let coordinator = Replay::new(NOW).finish(config.clone(), NOW, &mut Vec::new());
        let (log, replies) = Default::default();
        Self { config, coordinator, now: NOW, log, is_writing: true, partitions: 4, tokens: 0, replies }
    }

    /// Compacts the log and replays it.
    fn restart(&mut self) {
        let last: BTreeMap<Bytes, usize> = self.log.iter().map(|record| record.key.clone()).zip(0..).collect();
        let kept = self.log.iter().zip(0..).filter(|(record, at)| last[&record.key] == *at && record.value.is_some());
        self.log = kept.map(|(record, _)| record.clone()).collect();
        let (mut replay, mut out) = (Replay::new(self.now), Vec::new());
        self.log.iter().for_each(|record| replay.apply(record).unwrap());
        self.coordinator = replay.finish(self.config.clone(), self.now, &mut out);
        self.perform(out);
    }

    fn event(&mut self, event: Event) {
        let mut out = Vec::new();
        self.coordinator.on_event(self.now, event, &mut out);
        self.perform(out);
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Append { batch, records } => {
                    assert!(records.iter().map(Record::stored_bytes).sum::<usize>() <= self.config.max_batch_bytes);
                    self.log.extend(records);
                    if self.is_writing {
                        self.event(Event::Durable { batch });
                    }
                }
                Effect::Reply { token, reply } => assert_eq!(self.replies.insert(token, reply), None),
            }
        }
    }

    fn wait(&mut self, ms: impl Into<u64>) {
        let end = self.now.monotonic_ms + ms.into();
        loop {
            let due = self.coordinator.next_tick().filter(|at| *at <= end);
            let at = due.unwrap_or(end).max(self.now.monotonic_ms);
            self.now =
                Now { monotonic_ms: at, unix_ms: self.now.unix_ms + (at - self.now.monotonic_ms) as i64, ..self.now };
            if due.is_none() {
                return;
            }
            self.event(Event::Tick);
        }
    }

    fn request(&mut self, request: Request) -> u64 {
        self.tokens += 1;
        self.event(Event::Request { token: self.tokens, request });
        self.tokens
    }

    /// Sends a call, with the lookups that it asks for, and returns its token.
    fn send(&mut self, call: Call) -> u64 {
        let mut resolved = Resolved::default();
        loop {
            let token = self.request(Request::Group { group: "g".to_owned(), call: Box::new(call.clone()), resolved });
            let Some(Ok(Answer::Resolve { names, regex })) = self.replies.get(&token).cloned() else { return token };
            let topic = Topic { name: "t".into(), full_name: TOPIC.into(), id: TOPIC_ID, partitions: self.partitions };
            resolved = Resolved {
                names: names.into_iter().map(|name| (name.clone(), (name == "t").then(|| topic.clone()))).collect(),
                regex: regex.map(|regex| (regex, vec![topic])),
            };
        }
    }

    fn reply(&mut self, token: u64) -> Reply {
        self.replies.remove(&token).expect("the request has been answered")
    }

    fn call(&mut self, call: Call) -> Reply {
        let token = self.send(call);
        self.reply(token)
    }

    fn joined(&mut self, token: u64) -> Joined {
        match self.reply(token) {
            Ok(Answer::Joined(joined)) => joined,
            other => panic!("{other:?}"),
        }
    }

    fn state(&mut self) -> &'static str {
        match self.call(Call::Describe) {
            Ok(Answer::Description(Description::Classic { state, .. } | Description::Consumer { state, .. })) => state,
            _ => "Dead",
        }
    }

    fn heartbeat(&mut self, id: &str, generation: i32) -> Reply {
        self.call(Call::Heartbeat(member(id, generation)))
    }

    /// Sends a SyncGroup with assignments such as `[("a", "01")]`.
    fn sync(&mut self, id: &str, generation: i32, assignments: &[(&str, &str)]) -> u64 {
        let encode =
            |(id, digits): &(&str, &str)| (id.to_string(), consumer_protocol::encode_assignment(&named(digits)));
        let assignments = assignments.iter().map(encode).collect();
        self.send(Call::Sync(SyncGroup { member: member(id, generation), assignments, ..SyncGroup::default() }))
    }

    /// Returns the partitions that a SyncGroup was answered with, as digits.
    fn synced(&mut self, token: u64) -> String {
        let Ok(Answer::Synced { assignment, .. }) = self.reply(token) else { panic!("no assignment") };
        let partitions = consumer_protocol::decode_assignment(&assignment).unwrap().partitions;
        partitions.values().flatten().map(i32::to_string).collect()
    }

    /// Makes a stable classic group of `a` with partitions 0 and 1 and `b` with 2 and 3, in generation 2.
    fn with_two_members(change: impl Fn(Join) -> Join) -> Self {
        let mut h = Self::new();
        h.send(Call::Join(change(new_member("a"))));
        h.send(Call::Join(change(new_member("b"))));
        h.send(Call::Join(rejoin("a", "")));
        h.sync("b", 2, &[]);
        h.sync("a", 2, &[("a", "01"), ("b", "23")]);
        assert_eq!(h.state(), "Stable");
        h
    }

    fn commit(&mut self, member: Membership, offset: i64, staging: Option<Staging>) -> Reply {
        let offsets = vec![(first_partition(), Offset { offset, ..Offset::default() })];
        self.call(Call::Commit(Commit { member, offsets, retention_ms: None, staging }))
    }

    /// Returns the committed offset of the first partition, and whether it is unstable.
    fn offset(&mut self) -> (Option<i64>, bool) {
        let fetch = Call::Fetch { member: None, partitions: Some(vec![first_partition()]) };
        let Ok(Answer::Offsets(offsets)) = self.call(fetch) else { panic!("no offsets") };
        (offsets[0].committed.as_ref().map(|committed| committed.offset), offsets[0].is_unstable)
    }
}

fn first_partition() -> Partition {
    Partition { topic: TOPIC.to_owned(), index: 0 }
}

fn indexes(digits: &str) -> impl Iterator<Item = i32> {
    digits.chars().map(|digit| digit.to_digit(10).unwrap() as i32)
}

fn named(digits: &str) -> NamedPartitions {
    [("t".to_owned(), indexes(digits).collect())].into()
}

fn member(id: &str, generation: i32) -> Membership {
    Membership { identity: Identity { member_id: id.to_owned(), instance_id: None }, generation }
}

fn rejoin(id: &str, owned: &str) -> Join {
    let metadata = Subscription { topics: ["t".to_owned()].into(), owned: named(owned) }.encode();
    Join {
        identity: member(id, 0).identity,
        session_timeout_ms: SESSION_MS,
        rebalance_timeout_ms: REBALANCE_MS,
        protocol_type: "consumer".to_owned(),
        protocols: vec![Protocol { name: "range".to_owned(), metadata }],
        ..Join::default()
    }
}

fn new_member(id: &str) -> Join {
    Join { new_member_id: id.to_owned(), ..rejoin("", "") }
}
