//! A partitioned topic with several producers and a consumer group. Its members join, leave, crash, and stall for longer
//! than their sessions.
//!
//! A partition has one member in each generation, and a member cannot commit once it has a successor. The successor
//! starts at the last confirmed commit. Together the members read every record, each at one offset.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;

use runtime::random;
use serde_json::json;

use super::membership::{GROUP, GroupProtocol, Member, PARTITIONS, TOPIC};
use super::{Kafka, find_coordinator};
use crate::simulation::checker::{self, Fate};
use crate::simulation::cluster::{Cluster, NAMESPACE, Region};
use crate::simulation::producers::{self, Producers};
use crate::simulation::protocols::{Attempt, Client as _, POLL_TIME, Socket, attempt, require, retry};
use crate::simulation::{PATIENCE, draw, eventually, pause, run_all};

const MEMBERS: usize = 3;

pub(crate) struct Group<'a> {
    home: &'a Region,
    protocol: GroupProtocol,
    partitions: [Partition; PARTITIONS],
    is_audited: Cell<bool>,
}

#[derive(Default)]
struct Partition {
    producers: Producers,
    /// The number of the record at each offset that a member has read.
    records: RefCell<BTreeMap<i64, usize>>,
    /// The member that was given the partition in each generation.
    owners: RefCell<BTreeMap<i32, String>>,
    /// The commits by their numbers, which count from 1.
    commits: RefCell<BTreeMap<u64, Commit>>,
}

#[derive(Clone, Copy, Debug)]
struct Commit {
    offset: i64,
    /// A commit without a confirmation may take effect after later ones.
    is_confirmed: bool,
}

impl<'a> Group<'a> {
    pub(crate) async fn open(cluster: &'a Cluster, protocol: GroupProtocol) -> Self {
        for region in cluster.regions() {
            region.change("PUT", &format!("persistent/{NAMESPACE}/{TOPIC}/partitions"), json!(PARTITIONS)).await;
        }
        // A group keeps no messages.
        for index in 0..PARTITIONS {
            cluster.home.create_subscription(&partition_name(index), "audit").await;
        }
        Group { home: &cluster.home, protocol, partitions: Default::default(), is_audited: Cell::new(false) }
    }

    pub(crate) async fn run(&self, is_calm: &Cell<bool>) -> Result<(), String> {
        let publishing = async {
            let all = (0..PARTITIONS).flat_map(|index| (0..producers::COUNT).map(move |producer| (index, producer)));
            run_all(all.map(|(index, producer)| self.publish(index, producer, is_calm))).await?;
            eventually(PATIENCE / 2, POLL_TIME, async || self.partitions.iter().try_for_each(Partition::audit)).await?;
            self.is_audited.set(true);
            Ok(())
        };
        tokio::try_join!(publishing, run_all((0..MEMBERS).map(|_| self.consume(is_calm)))).map(drop)
    }

    async fn publish(&self, index: usize, producer: usize, is_calm: &Cell<bool>) -> Result<(), String> {
        let mut client = client_of(index);
        let send = async |numbers: Vec<usize>| {
            let payload = checker::payload(&partition_name(index), numbers[0]);
            loop {
                pause(0..2000).await;
                if attempt(client.publish(self.home.any_broker(), &payload)).await.is_ok() {
                    return Ok(Fate::Confirmed);
                }
            }
        };
        self.partitions[index].producers.publish(producer, is_calm, 1, send).await
    }

    async fn consume(&self, is_calm: &Cell<bool>) -> Result<(), String> {
        let (mut member, mut readers) = (Member::new(self.protocol), BTreeMap::new());
        while !self.is_audited.get() {
            retry(self.home, async |broker| self.poll(broker, &mut member, &mut readers).await).await?;
            run_all(readers.iter_mut().map(|(index, reader)| self.read(*index, reader))).await?;
            match draw(0..16) {
                0 if !is_calm.get() => pause(8000..14_000).await,
                1 if !is_calm.get() => {
                    if random::value() {
                        // If this fails, the session times out, as after a crash.
                        let _ = attempt(member.leave()).await;
                    }
                    (member, readers) = (Member::new(self.protocol), BTreeMap::new());
                }
                _ => pause(300..1500).await,
            }
        }
        Ok(())
    }

    /// Commits what was read, sends a heartbeat, and resumes the partitions that have no reader.
    async fn poll(&self, broker: IpAddr, member: &mut Member, readers: &mut BTreeMap<usize, Kafka>) -> Attempt<()> {
        let mut kept = std::mem::take(readers);
        let mut coordinator = match member.coordinator.take() {
            Some(coordinator) => coordinator,
            None => find_coordinator(broker, GROUP, 0).await?,
        };
        for (index, reader) in &mut kept {
            self.partitions[*index].commit(&mut coordinator, reader).await?;
        }
        member.heartbeat(&mut coordinator).await?;
        tracing::debug!(id = %member.id, member.generation, ?member.partitions, "simulated member");
        let identity = (member.id.clone(), member.generation);
        kept.retain(|index, reader| member.partitions.contains(index) && reader.member == identity);
        for &index in &member.partitions {
            let partition = &self.partitions[index];
            let other = partition.owners.borrow_mut().insert(member.generation, member.id.to_string());
            let is_alone = other.is_none_or(|other| other == member.id.as_str());
            require(is_alone, format_args!("two members have partition {index} in generation {}", member.generation))?;
            if let Entry::Vacant(vacant) = kept.entry(index) {
                let reader = vacant.insert(Kafka { member: identity.clone(), ..client_of(index) });
                partition.resume(&mut coordinator, reader).await?;
            }
        }
        (member.coordinator, *readers) = (Some(coordinator), kept);
        Ok(())
    }

    async fn read(&self, index: usize, reader: &mut Kafka) -> Result<(), String> {
        for broker in &self.home.brokers {
            let Ok(records) = attempt(reader.fetch_records(broker.host)).await else { continue };
            return records.into_iter().try_for_each(|(offset, payload)| {
                let number = checker::number_of(&partition_name(index), &payload)?;
                match self.partitions[index].records.borrow_mut().insert(offset, number) {
                    Some(before) if before != number => Err(format!("offset {offset} was {before} and is {number}")),
                    Some(_) | None => Ok(()),
                }
            });
        }
        Ok(())
    }
}

impl Partition {
    async fn commit(&self, coordinator: &mut Socket, reader: &mut Kafka) -> Attempt<()> {
        let ((id, generation), offset) = (reader.member.clone(), reader.next_offset);
        let is_replaced = self.owners.borrow().range(generation..).any(|(_, owner)| owner != id.as_str());
        reader.sent_commits = self.commits.borrow().len() as u64;
        let number = reader.sent_commits + 1;
        self.commits.borrow_mut().insert(number, Commit { offset, is_confirmed: false });
        reader.commit(coordinator, offset).await?;
        self.commits.borrow_mut().insert(number, Commit { offset, is_confirmed: true });
        tracing::debug!(reader.partition, generation, number, offset, "simulated commit");
        require(!is_replaced, format_args!("a member of generation {generation} has committed after it was replaced"))
    }

    /// Goes to the committed offset.
    async fn resume(&self, coordinator: &mut Socket, reader: &mut Kafka) -> Attempt<()> {
        let (confirmed, _) = self.last_confirmed();
        let (offset, number) = reader.committed(coordinator).await?.unwrap_or_default();
        reader.next_offset = offset;
        // A coordinator that has been replaced may answer with old offsets, but it cannot commit.
        self.commit(coordinator, reader).await?;
        let found = self.commits.borrow().get(&number).copied().unwrap_or(Commit { offset: 0, is_confirmed: true });
        require(found.offset == offset, format_args!("commit {number} is {found:?}, but has the offset {offset}"))?;
        let is_current = number >= confirmed || !found.is_confirmed;
        require(is_current, format_args!("commit {confirmed} is lost, and commit {number} is back"))
    }

    /// Returns the number and the offset of the last confirmed commit.
    fn last_confirmed(&self) -> (u64, i64) {
        let commits = self.commits.borrow();
        commits
            .iter()
            .rfind(|(_, commit)| commit.is_confirmed)
            .map_or((0, 0), |(number, commit)| (*number, commit.offset))
    }

    fn audit(&self) -> Result<(), String> {
        let (records, (_, committed)) = (self.records.borrow(), self.last_confirmed());
        self.producers.check(records.values().copied(), false)?;
        records.range(committed..).next().map_or(Ok(()), |(offset, _)| Err(format!("offset {offset} is not committed")))
    }
}

fn partition_name(index: usize) -> String {
    format!("{TOPIC}-partition-{index}")
}

fn client_of(index: usize) -> Kafka {
    Kafka { partition: index as i32, group: GROUP, ..Kafka::new(TOPIC) }
}
