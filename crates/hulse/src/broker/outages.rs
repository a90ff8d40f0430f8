//! A broker's regular read of the metadata store, which renews the lease of its view and gives its requests a [`Proof`] if the
//! other brokers cannot. It also decides when the broker is left behind, and applies `zookeeperSessionExpiredPolicy`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broker::Proof;
use broker::api::Broker;
use futures_util::future::join_all;
use hulse_config::SessionExpiredPolicy;
use ledger::Ledgers;
use metadata::{MetadataError, MetadataStore as _, SessionState, SessionWatch, View};
use peers::{Peers, Standing};
use rate_limit::aligned_pause;
use runtime::clock::{session_time, since_start};
use thiserror::Error;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::{info, warn};

use super::presence::Presence;

/// The pause between two reads of the store. The next lease begins before the last one ends.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The store counts as silent when a read, and the wait for the watches to catch up with it, take longer than this.
const READ_PATIENCE: Duration = Duration::from_millis(300);

/// A read is repeated after this time, because it may be stuck on a connection that is dead.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a read that has failed, was late or has followed a change of the registration.
const SHORT_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two questions to the other brokers.
const ASKING_INTERVAL: Duration = Duration::from_millis(500);

/// A broker is left behind when it has reached neither the store nor a majority of the brokers for this long.
const LONGEST_ISOLATION: Duration = Duration::from_secs(20);

/// One question counts for no longer than this, so that a pause of this process is no isolation.
const LONGEST_QUESTION: Duration = Duration::from_secs(6);

/// The reason why the process shut itself down.
#[derive(Debug, Error)]
#[error("the metadata session has expired, and zookeeperSessionExpiredPolicy is `shutdown`; `reconnect` keeps serving")]
pub(super) struct SessionExpired;

/// Keeps the [`Proof`] of a broker up to date.
pub(super) struct ProofCollector {
    pub(super) broker: Broker,
    pub(super) store: Arc<View>,
    pub(super) peers: Peers,
    pub(super) ledgers: Arc<Ledgers>,
}

/// What the answers of the other brokers amount to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    /// All that have answered miss the store too, know of no change that this one lacks, and are a majority with it. That is
    /// enough to tell which topics exist.
    Likely,
    /// One of them has gone on without this one.
    Unregistered,
    /// Those that have answered are no majority, together with this one.
    Isolated,
    Undecided,
}

/// Applies the policy, and returns when the process must stop.
pub(super) async fn apply_policy(
    policy: SessionExpiredPolicy,
    mut session: SessionWatch,
    broker: &Broker,
) -> SessionExpired {
    if policy != SessionExpiredPolicy::Shutdown {
        broker.owners().keep_bundles_without_session();
        return std::future::pending().await;
    }
    let generation = session.current().generation;
    while session.current().state != SessionState::Lost && session.current().generation == generation {
        session.changed().await;
    }
    SessionExpired
}

impl ProofCollector {
    /// Never returns.
    pub(super) async fn run(self) {
        let asking = async {
            loop {
                self.proof().until_store_is_silent().await;
                Box::pin(self.follow_outage()).await;
            }
        };
        tokio::join!(self.read_store(), asking, Box::pin(self.peers.exchange_proofs()));
    }

    fn proof(&self) -> &Proof {
        self.broker.proof()
    }

    fn has_session(&self) -> bool {
        self.store.session().current().state == SessionState::Alive
    }

    async fn read_store(&self) {
        let mut presence = Presence::new(&self.store, &self.broker.config().broker_id);
        loop {
            let asked_at = session_time();
            let question = self.proof().prover().question();
            let is_answered =
                self.is_answered(self.store.sync_alone()).await && self.is_answered(Box::pin(presence.refresh())).await;
            if is_answered {
                if presence.is_awaited_at(asked_at) {
                    self.store.renew(asked_at);
                } else {
                    self.store.note_synced(asked_at);
                }
                if self.proof().is_left_behind() {
                    info!("the metadata store answers again: serving clients");
                }
                self.proof().note_synced(&question);
                if presence.take_new_registration()
                    && timeout(ASKING_INTERVAL, Box::pin(self.peers.is_known_to_all())).await == Ok(true)
                {
                    presence.note_known_to_all();
                    continue;
                }
            }
            // A late answer is a lease that ends soon, and a broker that has just registered gets its lease soon.
            let is_fresh = is_answered && session_time() - asked_at < READ_PATIENCE && presence.is_settled_at(asked_at);
            let pause = if is_fresh { aligned_pause(READ_INTERVAL, since_start()) } else { SHORT_PAUSE };
            if is_answered {
                let _ = timeout(pause, self.proof().until_store_is_needed()).await;
            } else {
                sleep(pause).await;
            }
        }
    }

    /// Waits for a read of the store, and records it if the answer is late or missing.
    async fn is_answered(&self, read: impl Future<Output = Result<(), MetadataError>>) -> bool {
        let mut read = pin!(async { matches!(timeout(READ_TIMEOUT, read).await, Ok(Ok(()))) });
        let in_time = timeout(READ_PATIENCE, &mut read).await;
        if in_time != Ok(true) {
            self.proof().note_silence();
        }
        match in_time {
            Ok(is_answered) => is_answered,
            Err(_) => read.await,
        }
    }

    /// Asks the other brokers until the store has answered.
    async fn follow_outage(&self) {
        let (proof, fenced_before) = (self.proof(), self.ledgers.fenced_writers());
        let mut isolation = Duration::ZERO;
        while proof.is_store_silent() && !proof.is_left_behind() {
            let asked_at = Instant::now();
            // Only the first branch ends, and the second loses nothing.
            let finding = runtime::select! {
                biased;
                finding = self.ask_brokers(LONGEST_QUESTION) => finding,
                never = self.ask_without_stragglers() => never,
            };
            // Either sign shows that the store works for others. They take the bundles, and this broker's clients would
            // never learn of it.
            let is_replaced = finding == Finding::Unregistered || self.ledgers.fenced_writers() != fenced_before;
            if proof.is_store_silent()
                && (is_replaced && !self.has_session()
                    || isolation >= LONGEST_ISOLATION && finding == Finding::Isolated)
            {
                warn!(
                    is_replaced,
                    "broker cut off from the metadata store and left behind: not ready, closing its clients"
                );
                proof.note_left_behind();
                break;
            }
            if timeout_at(asked_at + ASKING_INTERVAL, proof.until_store_answers()).await.is_ok() {
                return;
            }
            isolation = match finding {
                Finding::Isolated => isolation + asked_at.elapsed().min(LONGEST_QUESTION),
                Finding::Likely | Finding::Unregistered | Finding::Undecided => Duration::ZERO,
            };
        }
        while proof.is_left_behind() {
            // This has no effect until the store's client has noticed the outage.
            self.broker.owners().give_up_bundles_until_reconnected();
            sleep(SHORT_PAUSE).await;
        }
    }

    /// Keeps the view answering while a question waits for a broker that has gone. It never returns.
    async fn ask_without_stragglers(&self) -> Finding {
        loop {
            sleep(SHORT_PAUSE).await;
            let next = Instant::now() + ASKING_INTERVAL;
            Box::pin(self.ask_brokers(ASKING_INTERVAL)).await;
            sleep_until(next).await;
        }
    }

    /// Also tells the view if the store is probably away for all. A broker that takes longer than `patience` has not answered.
    async fn ask_brokers(&self, patience: Duration) -> Finding {
        let asked_at = session_time();
        // The last thing that a broker hears from the store may be a change of the registry, such as its own removal.
        let known = timeout(READ_INTERVAL, self.peers.members()).await.ok().and_then(Result::ok);
        let Some(members) = known.or_else(|| self.peers.outdated_members()) else { return Finding::Undecided };
        let question = self.proof().prover().question();
        let asked = members.iter().filter(|member| !self.peers.is_dead(member));
        let questions =
            Vec::from_iter(asked.map(|member| timeout(patience, self.peers.ask_standing(member, &question))));
        let answers = Vec::from_iter(join_all(questions).await.into_iter().map(|answer| answer.ok().flatten()));
        let finding = Finding::of(&answers);
        if finding == Finding::Likely {
            self.store.note_vouched(asked_at);
        }
        finding
    }
}

impl Finding {
    /// `None` stands for a broker that has not answered. It may have the store, even if its port refuses connections.
    fn of(answers: &[Option<Standing>]) -> Finding {
        let reached = 1 + answers.iter().flatten().count();
        if answers.contains(&Some(Standing::Unregistered)) {
            Finding::Unregistered
        } else if 2 * reached <= 1 + answers.len() {
            Finding::Isolated
        } else if answers.iter().flatten().all(|answer| *answer == Standing::CurrentWithoutStore) {
            Finding::Likely
        } else {
            Finding::Undecided
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each other broker: `v` for current without the store, `c`urrent, `b`ehind, `u`nregistered, `?` for unknown, `-` for silence.
    fn check(answers: &str, expected: Finding) {
        use Standing::*;
        let known = [('v', CurrentWithoutStore), ('c', Current), ('b', Behind), ('u', Unregistered), ('?', Unknown)];
        let standing = |letter| known.iter().find(|(one, _)| *one == letter).map(|(_, standing)| *standing);
        assert_eq!(Finding::of(&Vec::from_iter(answers.chars().map(standing))), expected, "{answers}");
    }

    #[test]
    fn staying_takes_a_majority() {
        for (answers, expected) in [
            ("", Finding::Likely),
            ("vv", Finding::Likely),
            ("vb", Finding::Undecided),
            ("vc", Finding::Undecided),
            ("??", Finding::Undecided),
            ("v-", Finding::Likely),
            ("vv--", Finding::Likely),
            ("vb--", Finding::Undecided),
            ("-", Finding::Isolated),
            ("v--", Finding::Isolated),
            ("v---", Finding::Isolated),
            ("vu-", Finding::Unregistered),
        ] {
            check(answers, expected);
        }
    }
}
