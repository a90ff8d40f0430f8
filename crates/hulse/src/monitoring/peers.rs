//! Checks that a broker can connect to the others. It tries a few in turn, so the work does not grow with the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use conditions::{Check, Findings, Monitor, list};
use futures_util::future::join_all;
use peers::{Member, Peers};
use tokio::time::{Instant, timeout};

const PERIOD: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(2);

/// One run tries so many brokers anew, and at most so many of those that have failed before.
const BROKERS_PER_RUN: usize = 3;

/// A broker counts as unreachable when all attempts have failed for this long.
const PATIENCE: Duration = Duration::from_secs(15);

struct ReachesPeers {
    broker: String,
    peers: Peers,
    /// The index of the member whose turn is next.
    next: usize,
    failing_since: BTreeMap<String, Instant>,
}

pub(crate) fn check_peers(monitor: &Monitor, broker: &str, peers: Peers) {
    // Without a random start, all brokers would try the same ones at the same time.
    let next = runtime::random::value::<u16>().into();
    let check = ReachesPeers { broker: broker.to_owned(), peers, next, failing_since: BTreeMap::new() };
    monitor.add("the other brokers", PERIOD, check);
}

impl Check for ReachesPeers {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        // The others refuse a broker that is not registered.
        if !self.peers.is_registered() {
            self.failing_since.clear();
            return Ok(());
        }
        let members = self.peers.members().await.map_err(|error| error.to_string())?;
        let (mut chosen, others): (Vec<&Member>, Vec<&Member>) =
            members.iter().partition(|member| self.failing_since.contains_key(&member.id));
        chosen.truncate(BROKERS_PER_RUN);
        let turns = self.next..self.next + BROKERS_PER_RUN.min(others.len());
        self.next = turns.end;
        chosen.extend(turns.map(|turn| others[turn % others.len()]));

        let dial = self.peers.dial_heartbeats();
        let attempts =
            Vec::from_iter(chosen.iter().map(|one| timeout(TIMEOUT, dial(one.as_owner().name().to_owned()))));
        let results = join_all(attempts).await;
        let earlier = std::mem::take(&mut self.failing_since);
        for (Member { id, .. }, result) in chosen.into_iter().zip(results) {
            let reason = match result {
                Ok(Ok(_)) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {TIMEOUT:?}"),
            };
            let since = earlier.get(id).copied().unwrap_or_else(Instant::now);
            self.failing_since.insert(id.clone(), since);
            if since.elapsed() >= PATIENCE {
                found.open(&list::PEER_UNREACHABLE, &[("broker", &self.broker), ("peer", id)], &reason);
            }
        }
        Ok(())
    }
}
