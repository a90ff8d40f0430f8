//! Partitioned topics, which are created, raised, deleted and created again, by REST and by Kafka. Each node reports
//! their existence and their number of partitions as confirmed, to REST, Kafka and Pulsar.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;

use client::Client;
use kafka_protocol::ResponseError;
use serde_json::{Value, json};

use super::register::Register;
use super::{Pool, WRITERS, Workload};
use crate::simulation::cluster::{Region, request};
use crate::simulation::draw;
use crate::simulation::protocols::kafka::FallibleConnection;
use crate::simulation::protocols::{Access, Attempt, Violation, expect, require};

const MAX_PARTITIONS: u32 = 4;

pub(super) struct Topics {
    /// The number of partitions of each topic.
    counts: RefCell<Vec<Rc<Register<u32>>>>,
    /// The topic of each writer. It is given up after a change that was not confirmed, which could undo later ones.
    current: [Cell<Option<usize>>; WRITERS],
    kafka: Pool<FallibleConnection>,
    pulsar: BTreeMap<IpAddr, Client>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Create(u32),
    Raise(u32),
    Delete,
}

impl Workload for Topics {
    type Subject = usize;

    const NAME: &str = "topics";
    const RESTS_ON_LEASE: bool = true;
    const PAUSE_MS: Range<u64> = 200..1500;

    async fn change(&self, writer: usize, node: IpAddr) -> Attempt<usize> {
        let Some(index) = self.current[writer].take() else {
            // The nodes are asked about a new name first, so that they may remember its absence.
            let index = self.counts.borrow().len();
            self.counts.borrow_mut().push(Rc::new(Register::new(format!("topic-{index}"))));
            self.current[writer].set(Some(index));
            return Ok(index);
        };
        let register = self.counts.borrow()[index].clone();
        let (change, count) = match register.confirmed() {
            None => {
                let count = draw(1..3);
                (Change::Create(count), Some(count))
            }
            Some(count) if count < MAX_PARTITIONS && draw(0..3) > 0 => (Change::Raise(count + 1), Some(count + 1)),
            Some(_) => (Change::Delete, None),
        };
        match draw(0..2) {
            0 => register.write(count, change_by_rest(node, &register.name, change)).await?,
            _ => register.write(count, self.change_by_kafka(node, &register.name, change)).await?,
        }
        self.current[writer].set(Some(index));
        Ok(index)
    }

    async fn ask(&self, index: usize, node: IpAddr) -> Attempt<()> {
        let register = self.counts.borrow()[index].clone();
        let (protocol, result) = match draw(0..3) {
            0 => ("REST", register.read(count_by_rest(node, &register.name)).await),
            1 => ("Kafka", register.read(self.count_by_kafka(node, &register.name)).await),
            _ => ("Pulsar", register.read(self.count_by_pulsar(node, &register.name)).await),
        };
        match result {
            Err(error) if error.is::<Violation>() => require(false, format_args!("for {protocol}, {error}")),
            other => other,
        }
    }

    fn subjects(&self) -> Vec<usize> {
        (0..self.counts.borrow().len()).collect()
    }
}

impl Topics {
    pub(super) fn new(home: &Region) -> Topics {
        let client = |host| (host, Access::pulsar_client(&format!("pulsar://{host}:6650")));
        let pulsar = home.nodes().map(|node| client(node.host)).collect();
        Topics { counts: RefCell::default(), current: Default::default(), kafka: Pool::default(), pulsar }
    }

    async fn change_by_kafka(&self, node: IpAddr, topic: &str, change: Change) -> Attempt<()> {
        let send = async |kafka: &mut FallibleConnection| match change {
            Change::Create(count) => kafka.create(topic, count).await,
            Change::Raise(count) => kafka.raise(topic, count).await,
            Change::Delete => kafka.delete(topic).await,
        };
        let answer = self.kafka.call(node, FallibleConnection::open(node), send).await?;
        let denial = match change {
            Change::Create(_) => ResponseError::TopicAlreadyExists,
            Change::Raise(_) | Change::Delete => ResponseError::UnknownTopicOrPartition,
        };
        require(answer != Err(denial), format_args!("for Kafka, {change:?} of {topic} gets {denial:?}"))?;
        Ok(answer?)
    }

    async fn count_by_kafka(&self, node: IpAddr, topic: &str) -> Attempt<Option<u32>> {
        let describe = async |kafka: &mut FallibleConnection| kafka.leaders(topic).await;
        match self.kafka.call(node, FallibleConnection::open(node), describe).await? {
            Err(ResponseError::UnknownTopicOrPartition) => Ok(None),
            answer => Ok(Some(answer?.len() as u32)),
        }
    }

    async fn count_by_pulsar(&self, node: IpAddr, topic: &str) -> Attempt<Option<u32>> {
        Ok(self.pulsar[&node].existing_partitions(&format!("persistent://public/default/{topic}")).await?)
    }
}

async fn change_by_rest(node: IpAddr, topic: &str, change: Change) -> Attempt<()> {
    let (status, text) = match change {
        Change::Create(count) => rest("PUT", node, topic, json!(count)).await?,
        Change::Raise(count) => rest("POST", node, topic, json!(count)).await?,
        Change::Delete => rest("DELETE", node, topic, Value::Null).await?,
    };
    let is_denied = match change {
        Change::Create(_) => status == 409,
        Change::Raise(_) | Change::Delete => status == 404 || text.contains("is not the partitioned topic"),
    };
    require(!is_denied, format_args!("for REST, {change:?} of {topic} gets {status} {text}"))?;
    expect(status == 204, (status, text))
}

async fn count_by_rest(node: IpAddr, topic: &str) -> Attempt<Option<u32>> {
    let (status, text) = rest("GET", node, topic, Value::Null).await?;
    if status == 404 {
        return Ok(None);
    }
    expect(status == 200, (status, &text))?;
    let metadata: Value = serde_json::from_str(&text).unwrap();
    Ok(Some(metadata["partitions"].as_u64().unwrap() as u32))
}

async fn rest(method: &str, node: IpAddr, topic: &str, body: Value) -> Attempt<(u16, String)> {
    let url = format!("http://{node}:8080/admin/v2/persistent/public/default/{topic}/partitions");
    let (status, body) = request(method, url, &body, None).await.ok_or("there is no response")?;
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}
