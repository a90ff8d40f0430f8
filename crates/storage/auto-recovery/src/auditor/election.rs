//! Elects one of the auto-recovery daemons as the auditor, which finds under-replicated ledgers. BookKeeper and Pulsar
//! do that in different ways; see [`ElectionProtocol`].

use std::sync::atomic::{AtomicU64, Ordering};

use bookkeeper_proto::under_replication::{decode_holder, encode_holder};
use leader_election::{Election, Role};
use ledger::ErrorChain;
use metadata::{CreateMode, Event, Expected, SessionState};
use runtime::BackgroundJob;
use tokio::sync::watch;
use tracing::{info, warn};

use super::AuditorDriver;
use crate::nodes::{NodeError, failed};

/// How the auditor is elected. Java daemons choose by their `metadataServiceUri`, and all daemons must agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElectionProtocol {
    /// For `zk://` addresses: each candidate creates a sequential node below `auditorelection`, and the lowest wins.
    BookKeeper,
    /// For `metadata-store:` addresses: the candidate that creates the node `leader` wins.
    Pulsar,
}

/// A candidate's status in the election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ElectionStatus {
    Auditor,
    /// The candidate is waiting behind the candidate with this node name.
    Behind(String),
    /// The candidate's node is gone.
    NodeGone,
}

/// Determines the status of candidate `own` from the children of the election node. The lowest sequence number is the
/// auditor.
pub fn election_status(children: &[String], own: &str) -> ElectionStatus {
    let number = |name: &str| name.strip_prefix("V_").and_then(|digits| digits.parse::<u64>().ok());
    let mut candidates: Vec<(u64, &String)> = children.iter().filter_map(|name| Some((number(name)?, name))).collect();
    candidates.sort_unstable();
    match candidates.iter().position(|(_, name)| *name == own) {
        None => ElectionStatus::NodeGone,
        Some(0) => ElectionStatus::Auditor,
        Some(at) => ElectionStatus::Behind(candidates[at - 1].1.clone()),
    }
}

/// A daemon's participation in the auditor election.
pub struct Candidate {
    driver: AuditorDriver,
    /// The daemon's bookie id.
    id: String,
    /// The path of this candidate's election node, once it is created.
    node_path: Option<String>,
    /// The latest session in which the bookies have had time to register.
    settled_generation: AtomicU64,
}

impl Candidate {
    /// Creates a candidate that runs `driver` while it is elected. `id` is the daemon's bookie id.
    pub fn new(driver: AuditorDriver, id: String) -> Candidate {
        let settled_generation = driver.catalog.store.session().current().generation.into();
        Candidate { driver, id, node_path: None, settled_generation }
    }

    /// Takes part in the election and audits while elected, until `stop` is set. A lost session ends the audit
    /// immediately, because the election node is lost with it and another daemon may be the auditor.
    pub async fn run(self, protocol: ElectionProtocol, stop: watch::Receiver<bool>) {
        match protocol {
            ElectionProtocol::BookKeeper => self.run_in_queue(stop).await,
            ElectionProtocol::Pulsar => self.run_for_leader_node(stop).await,
        }
    }

    async fn run_for_leader_node(self, mut stop: watch::Receiver<bool>) {
        // The value is the bookie id as a JSON string. A bookie id has no characters that need escaping.
        let (path, value) = (self.driver.nodes.paths().leader(), format!("\"{}\"", self.id));
        let election = Election::new(self.driver.catalog.store.clone(), path, value.into());
        let (mut roles, is_auditor) = (election.roles(), &self.driver.stats.auditor.is_auditor);
        let audit_while_elected = async {
            while roles.wait_for(|role| *role == Role::Leader).await.is_ok() {
                is_auditor.store(1, Ordering::Relaxed);
                // A cancelled audit leaves only valid markers behind.
                runtime::select! {
                    _ = roles.changed() => {}
                    () = self.audit() => {}
                }
                is_auditor.store(0, Ordering::Relaxed);
            }
        };
        runtime::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = election.run() => {}
            () = audit_while_elected => {}
        }
        is_auditor.store(0, Ordering::Relaxed);
        election.resign().await;
    }

    async fn audit(&self) {
        info!(bookie = self.id, "this process was elected as the auditor");
        // After an outage of the store, the bookies that register last would be taken for lost.
        let generation = self.driver.catalog.store.session().current().generation;
        if self.settled_generation.load(Ordering::Relaxed) != generation {
            tokio::time::sleep(metadata::REJOIN_TIME).await;
            self.settled_generation.store(generation, Ordering::Relaxed);
        }
        let mut job = BackgroundJob::new("audit the ledgers").urgent();
        while let Err(error) = self.driver.run(&mut job).await {
            job.failed(&ErrorChain(&error));
            job.back_off().await;
        }
    }

    async fn run_in_queue(mut self, mut stop: watch::Receiver<bool>) {
        let store = self.driver.catalog.store.clone();
        let mut session = store.session();
        let mut election_events = store.watch(&self.driver.nodes.paths().election());
        let mut job = BackgroundJob::new("join the auditor election").urgent();
        loop {
            let status = self.check_election().await;
            let generation = session.current();
            let is_auditor = matches!(status, Ok(ElectionStatus::Auditor)) && generation.state == SessionState::Alive;
            self.driver.stats.auditor.is_auditor.store(u64::from(is_auditor), Ordering::Relaxed);
            job.record(status.as_ref().map_err(|error| ErrorChain(error)));
            let audit_or_wait = async {
                if is_auditor {
                    self.audit().await;
                } else {
                    job.wait_for(tokio::time::sleep(runtime::RECHECK_INTERVAL)).await;
                }
            };
            let own = self.node_path.clone();
            // The auditor reacts only to the deletion of its own node, other candidates to any deletion. New candidates
            // queue behind them and change nothing.
            let election_changed = async {
                loop {
                    let Some(event) = election_events.next().await else { return false };
                    let is_relevant = match &event {
                        Event::Resync => true,
                        Event::Deleted { path } => !is_auditor || own.as_deref() == Some(&**path),
                        Event::Created { .. } | Event::Modified { .. } | Event::ChildrenChanged { .. } => false,
                    };
                    if is_relevant {
                        return true;
                    }
                }
            };
            runtime::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                _ = session.changed() => {}
                is_open = election_changed => if !is_open { return },
                () = audit_or_wait => {}
            }
        }
        self.driver.stats.auditor.is_auditor.store(0, Ordering::Relaxed);
        if let Some(own) = self.node_path.take()
            && let Err(error) = store.delete(&own, Expected::Any).await
            && !error.is_not_found()
        {
            warn!(path = own, %error, "cannot delete the auditor election node; it disappears when the metadata session ends");
        }
    }

    async fn check_election(&mut self) -> Result<ElectionStatus, NodeError> {
        let nodes = &self.driver.nodes;
        let store = &self.driver.catalog.store;
        let election = nodes.paths().election();
        let own = match self.node_path.take() {
            Some(own) => own,
            None => self.nominate().await?,
        };
        // A node from a lost session no longer belongs to this candidate and will disappear.
        let node = store.get(&own).await.map_err(failed("read", &own))?;
        if !node.is_some_and(|node| node.stat.mine) {
            return Ok(ElectionStatus::NodeGone);
        }
        let children = store.children(&election).await.map_err(failed("list", &election))?;
        let found = election_status(&children, own.rsplit('/').next().unwrap_or_default());
        if found == ElectionStatus::Auditor {
            let written = store.put(&election, encode_holder(&self.id), Expected::Any).await;
            written.map_err(failed("write", &election))?;
        }
        self.node_path = Some(own);
        Ok(found)
    }

    /// Creates this candidate's election node. After an unknown outcome an existing node is reused, because a duplicate
    /// would stay behind when the other is deleted.
    async fn nominate(&self) -> Result<String, NodeError> {
        let store = &self.driver.catalog.store;
        let paths = self.driver.nodes.paths();
        let (prefix, election) = (paths.candidate(), paths.election());
        match store.create(&prefix, encode_holder(&self.id), CreateMode::EphemeralSequential).await {
            Ok(created) => return Ok(created.path),
            Err(error) if error.is_outcome_unknown() => {}
            Err(error) => return Err(failed("create", &prefix)(error)),
        }
        for name in store.children(&election).await.map_err(failed("list", &election))? {
            let path = format!("{election}/{name}");
            let node = store.get(&path).await.map_err(failed("read", &path))?;
            let is_ours = |value: &[u8]| decode_holder(value).ok().flatten().as_deref() == Some(&self.id);
            if node.is_some_and(|node| node.stat.mine && is_ours(&node.value)) {
                return Ok(path);
            }
        }
        let create = store.create(&prefix, encode_holder(&self.id), CreateMode::EphemeralSequential).await;
        Ok(create.map_err(failed("create", &prefix))?.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_number_is_the_auditor() {
        let check = |children: &str, own: &str, expected: ElectionStatus| {
            let children: Vec<String> = children.split(' ').map(str::to_owned).collect();
            assert_eq!(election_status(&children, own), expected, "{children:?} {own}");
        };
        check("V_0000000003", "V_0000000003", ElectionStatus::Auditor);
        check("V_0000000010 V_0000000009", "V_0000000009", ElectionStatus::Auditor);
        check("V_0000000010 V_0000000009 x", "V_0000000010", ElectionStatus::Behind("V_0000000009".to_owned()));
        // Sequence numbers are compared numerically, not as text.
        check("V_10000000000 V_9999999999", "V_10000000000", ElectionStatus::Behind("V_9999999999".to_owned()));
        check("V_0000000003", "V_0000000004", ElectionStatus::NodeGone);
        check("x", "V_0000000004", ElectionStatus::NodeGone);
    }
}
