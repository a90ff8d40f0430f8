//! Kafka's offsets. No node reports an end of a log below a confirmed record, or below an end that was reported before.

use std::cell::Cell;
use std::net::IpAddr;
use std::ops::Range;

use kafka_protocol::ResponseError;

use super::{Pool, Workload};
use crate::simulation::cluster::Region;
use crate::simulation::draw;
use crate::simulation::protocols::kafka::{Connection, FallibleConnection};
use crate::simulation::protocols::{Attempt, require};

/// Topics of one partition each. There are several, so that more than one node is likely to own one.
const LOGS: [&str; 3] = ["log-a", "log-b", "log-c"];

#[derive(Default)]
pub(super) struct Offsets {
    /// The highest end of each log that a client has been told.
    ends: [Cell<i64>; LOGS.len()],
    connections: Pool<FallibleConnection>,
}

impl Offsets {
    pub(super) async fn create(home: &Region) -> Offsets {
        for topic in LOGS {
            Connection::open(home.any_broker()).await.create(topic, "").await;
        }
        Offsets::default()
    }

    /// Makes a request about a log. The log exists, and no request names an offset beyond its end.
    async fn call<T>(
        &self,
        log: usize,
        node: IpAddr,
        request: impl AsyncFnOnce(&mut FallibleConnection) -> Attempt<Result<T, ResponseError>>,
    ) -> Attempt<T> {
        let end = self.ends[log].get();
        let answer = self.connections.call(node, FallibleConnection::open(node), request).await?;
        if let Err(code) = &answer {
            let is_final = matches!(code, ResponseError::UnknownTopicOrPartition | ResponseError::OffsetOutOfRange);
            require(!is_final, format_args!("{} gets {code:?}, but has reached the offset {end}", LOGS[log]))?;
        }
        Ok(answer?)
    }

    fn note_end(&self, log: usize, end: i64) {
        self.ends[log].set(self.ends[log].get().max(end));
    }
}

impl Workload for Offsets {
    type Subject = usize;

    const NAME: &str = "offsets";
    const PAUSE_MS: Range<u64> = 100..1200;

    /// Produces at the leader that `node` names.
    async fn change(&self, _: usize, node: IpAddr) -> Attempt<usize> {
        let log = draw(0..LOGS.len());
        let (topic, end) = (LOGS[log], self.ends[log].get());
        let leaders = self.call(log, node, async |kafka| kafka.leaders(topic).await).await?;
        let leader = leaders[0].ok_or("the partition has no leader")?;
        let offset = self.call(log, leader, async |kafka| kafka.produce(topic).await).await?;
        require(offset >= end, format_args!("{leader} appends to {topic} at {offset}, but it has reached {end}"))?;
        self.note_end(log, offset + 1);
        Ok(log)
    }

    async fn ask(&self, log: usize, node: IpAddr) -> Attempt<()> {
        let (topic, end) = (LOGS[log], self.ends[log].get());
        if draw(0..2) == 0 {
            return self.call(log, node, async |kafka| kafka.fetch(topic, end).await).await;
        }
        let found = self.call(log, node, async |kafka| kafka.log_end(topic).await).await?;
        self.note_end(log, found);
        require(found >= end, format_args!("{topic} ends at {found}, but has reached the offset {end}"))
    }

    fn subjects(&self) -> Vec<usize> {
        (0..LOGS.len()).collect()
    }
}
