//! Which of the daemons is the auditor.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bookkeeper_proto::under_replication::{decode_holder, encode_holder};
use ledger::Chain;
use metadata::{CreateMode, Event, Expected, SessionState};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{Auditing, PAUSE};
use crate::nodes::{NodeError, failed};

/// A candidate looks where it stands after so long although nothing has happened, in case that an event was missed.
const LOOK_AGAIN: Duration = Duration::from_secs(60);

/// Where a candidate stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    Auditor,
    /// The one that is followed, by the name of its node.
    Behind(String),
    /// Its node is gone.
    Out,
}

/// Where the candidate `own` stands among the children of the election's node: the lowest number is the auditor.
pub fn standing(children: &[String], own: &str) -> Standing {
    let number = |name: &str| name.strip_prefix("V_").and_then(|digits| digits.parse::<u64>().ok());
    let mut candidates: Vec<(u64, &String)> = children.iter().filter_map(|name| Some((number(name)?, name))).collect();
    candidates.sort_unstable();
    match candidates.iter().position(|(_, name)| *name == own) {
        None => Standing::Out,
        Some(0) => Standing::Auditor,
        Some(at) => Standing::Behind(candidates[at - 1].1.clone()),
    }
}

/// A daemon that would be the auditor.
pub struct Candidate {
    auditing: Auditing,
    /// The id of its bookie.
    id: String,
    /// Its node, once there is one.
    own: Option<String>,
}

impl Candidate {
    pub fn new(auditing: Auditing, id: String) -> Candidate {
        Candidate { auditing, id, own: None }
    }

    /// Stands for election, and audits while elected, until `stop` says so. A lost session ends the audit at once, because its
    /// node, and with it the office, may be another's.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let store = self.auditing.catalog.store.clone();
        let mut session = store.session();
        let mut votes = store.watch(&self.auditing.nodes.paths().election());
        loop {
            let standing = self.stand().await;
            let generation = session.current();
            let is_auditor = matches!(standing, Ok(Standing::Auditor)) && generation.state == SessionState::Alive;
            self.auditing.stats.auditor.is_auditor.store(u64::from(is_auditor), Ordering::Relaxed);
            if let Err(error) = &standing {
                warn!(error = %Chain(error), "cannot stand for the election of the auditor; trying again");
            }
            let office = async {
                if !is_auditor {
                    return tokio::time::sleep(if standing.is_ok() { LOOK_AGAIN } else { PAUSE }).await;
                }
                info!(bookie = self.id, "this is the auditor");
                if let Err(error) = self.auditing.run().await {
                    warn!(error = %Chain(&error), "the auditor cannot begin; trying again");
                    tokio::time::sleep(PAUSE).await;
                }
            };
            let own = self.own.clone();
            // The auditor cares for its own node, the others for all that go; whoever comes stands behind them.
            let deposed = async {
                loop {
                    let Some(event) = votes.next().await else { return false };
                    let is_news = match &event {
                        Event::Resync => true,
                        Event::Deleted { path } => !is_auditor || own.as_deref() == Some(&**path),
                        Event::Created { .. } | Event::Modified { .. } | Event::ChildrenChanged { .. } => false,
                    };
                    if is_news {
                        return true;
                    }
                }
            };
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                _ = session.changed() => {}
                is_open = deposed => if !is_open { return },
                () = office => {}
            }
        }
        self.auditing.stats.auditor.is_auditor.store(0, Ordering::Relaxed);
        if let Some(own) = self.own.take()
            && let Err(error) = store.delete(&own, Expected::Any).await
            && !error.is_not_found()
        {
            warn!(path = own, %error, "the candidacy ends with the metadata session");
        }
    }

    async fn stand(&mut self) -> Result<Standing, NodeError> {
        let nodes = &self.auditing.nodes;
        let store = &self.auditing.catalog.store;
        let election = nodes.paths().election();
        let own = match self.own.take() {
            Some(own) => own,
            None => self.nominate().await?,
        };
        // A node of a session that was lost is not ours, and goes away.
        let node = store.get(&own).await.map_err(failed("read", &own))?;
        if !node.is_some_and(|node| node.stat.mine) {
            return Ok(Standing::Out);
        }
        let children = store.children(&election).await.map_err(failed("list", &election))?;
        let found = standing(&children, own.rsplit('/').next().unwrap_or_default());
        if found == Standing::Auditor {
            let written = store.put(&election, encode_holder(&self.id), Expected::Any).await;
            written.map_err(failed("write", &election))?;
        }
        self.own = Some(own);
        Ok(found)
    }

    /// A node of our own. If it is not known whether one was made, the one that there is counts: two would outlive one another.
    async fn nominate(&self) -> Result<String, NodeError> {
        let store = &self.auditing.catalog.store;
        let paths = self.auditing.nodes.paths();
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
        let check = |children: &str, own: &str, expected: Standing| {
            let children: Vec<String> = children.split(' ').map(str::to_owned).collect();
            assert_eq!(standing(&children, own), expected, "{children:?} {own}");
        };
        check("V_0000000003", "V_0000000003", Standing::Auditor);
        check("V_0000000010 V_0000000009", "V_0000000009", Standing::Auditor);
        check("V_0000000010 V_0000000009 x", "V_0000000010", Standing::Behind("V_0000000009".to_owned()));
        // Numbers, not texts.
        check("V_10000000000 V_9999999999", "V_10000000000", Standing::Behind("V_9999999999".to_owned()));
        check("V_0000000003", "V_0000000004", Standing::Out);
        check("x", "V_0000000004", Standing::Out);
    }
}
