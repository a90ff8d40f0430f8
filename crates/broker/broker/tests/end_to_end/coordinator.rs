//! The coordinator driver, with a state machine that keeps a list of words.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use broker::api::{Broker, LogRecord};
use broker::coordinator::{Coordinators, Input, Log, Replay, StateMachine, Tenure, Unanswered};
use broker::{BrokerConfig, BrokerError, BrokerErrorKind};
use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use crate::test_env::{TestEnv, eventually, topic};

const LOG: &str = "persistent://public/__state/__system_log_test";
const PARTITION: &str = "persistent://public/__state/__system_log_test-partition-0";

/// What each word is charged.
const WORD_BYTES: usize = 1 << 20;

struct Words(Vec<String>);

#[derive(Default)]
struct Context {
    starts: AtomicUsize,
    handled: AtomicUsize,
    is_unreadable: AtomicBool,
}

impl StateMachine for Words {
    const NAME: &'static str = "words";
    type Context = Context;
    /// A word to add, or the empty one. The reply has all words. `panic` and `huge` fail after changing the state.
    type Request = (&'static str, oneshot::Sender<String>, Arc<Context>);
    type Event = ();
    type View = ();

    async fn start(context: &Arc<Context>, _: &Tenure<Self>, replay: Replay) -> Result<(Self, Log), BrokerError> {
        context.starts.fetch_add(1, SeqCst);
        let mut words = Vec::new();
        let apply = |record: LogRecord| {
            words.push(String::from_utf8(record.key.to_vec()).unwrap());
            if context.is_unreadable.load(SeqCst) { Err("too new") } else { Ok(()) }
        };
        let mut log = replay.run(apply).await?;
        log.charge(words.len() * WORD_BYTES);
        Ok((Words(words), log))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        let Input::Request((word, reply, context)) = input else { return };
        if !word.is_empty() {
            self.0.push(word.to_owned());
            log.charge(self.0.len() * WORD_BYTES);
            let value = vec![1; if word == "huge" { log.max_batch_bytes() } else { 1 }];
            log.append(&[LogRecord { key: word.into(), value: Some(value.into()) }]);
        }
        log.reply(reply, self.0.join(" "));
        assert_ne!(word, "panic");
        context.handled.fetch_add(1, SeqCst);
    }
}

struct Node {
    broker: Broker,
    coordinators: Coordinators<Words>,
    context: Arc<Context>,
}

impl Node {
    async fn start(env: &TestEnv, name: &str) -> Node {
        let config = BrokerConfig {
            shards: Some(1),
            broker_id: format!("{name}:8080"),
            service_url: format!("pulsar://{name}:6650"),
            web_service_url: format!("http://{name}:8080"),
            ..BrokerConfig::default()
        };
        let broker = env.start_with(config).await;
        broker.create_system_log(&topic(LOG), 1).await.unwrap();
        Node { broker, coordinators: Coordinators::default(), context: Arc::default() }
    }

    fn tenure(&self) -> Tenure<Words> {
        self.coordinators.start(&self.broker, &self.context, &topic(PARTITION))
    }

    async fn add(&self, word: &'static str) -> Result<String, Unanswered> {
        self.tenure().ask(|reply| (word, reply, self.context.clone())).await
    }

    /// Returns when the state machine has handled the request.
    async fn post(&self, word: &'static str) -> oneshot::Receiver<String> {
        let ((reply, answer), before) = (oneshot::channel(), self.context.handled.load(SeqCst));
        self.tenure().post((word, reply, self.context.clone()));
        eventually("the request", async || (self.context.handled.load(SeqCst) > before).then_some(())).await;
        answer
    }

    fn charged_words(&self) -> usize {
        let tenants = self.broker.memory().used_by_tenant();
        tenants.iter().filter(|(tenant, _)| &**tenant == "public").map(|(_, bytes)| bytes / WORD_BYTES).sum()
    }
}

#[tokio::test]
async fn no_reply_precedes_the_records_before_it() {
    let env = TestEnv::new();
    let node = Node::start(&env, "one").await;
    assert_eq!(node.add("a").await.unwrap(), "a");
    env.bookie.hold_adds();
    let (mut write, mut read) = (node.post("b").await, node.post("").await);
    eventually("the write", async || (env.bookie.held_adds() > 0).then_some(())).await;
    assert!((&mut write).now_or_never().is_none() && (&mut read).now_or_never().is_none());
    env.bookie.resume_adds();
    assert_eq!([write.await.unwrap(), read.await.unwrap()], ["a b", "a b"]);
    node.broker.shutdown().await;
}

#[tokio::test]
async fn a_panic_or_a_failed_write_restarts_from_the_log_without_a_request() {
    let node = Node::start(&TestEnv::new(), "one").await;
    node.add("a").await.unwrap();
    for (word, starts) in [("panic", 2), ("huge", 3)] {
        let old = node.tenure();
        assert!(matches!(node.add(word).await, Err(Unanswered::Stopped)));
        eventually("the restart", async || (node.context.starts.load(SeqCst) == starts).then_some(())).await;
        assert!(!old.is_current());
        assert_eq!((node.add("").await.unwrap().as_str(), node.charged_words()), ("a", 1));
    }
    node.broker.shutdown().await;
}

#[tokio::test]
async fn only_the_owner_of_the_log_has_its_state() {
    let env = TestEnv::new();
    let (one, two) = (Node::start(&env, "one").await, Node::start(&env, "two").await);
    one.add("a").await.unwrap();
    let Err(Unanswered::NotStarted(refused)) = two.add("x").await else { panic!("two brokers coordinate one log") };
    assert_eq!(refused.redirect_to.unwrap().url, "http://one:8080");

    // Another writer fences the log, as a new owner does.
    let old = one.tenure();
    drop(one.broker.open_system_log::<Infallible>(&topic(PARTITION), |_| Ok(())).await.unwrap());
    assert!(old.ask(|reply| ("stale", reply, one.context.clone())).await.is_err());
    assert!(!old.is_current());
    assert_eq!(one.add("b").await.unwrap(), "a b");

    let old = one.tenure();
    one.broker.shutdown().await;
    eventually("the end of the tenure", async || (!old.is_current()).then_some(())).await;
    assert_eq!(eventually("the next owner", async || two.add("").await.ok()).await, "a b");
    assert_eq!((one.charged_words(), two.charged_words()), (0, 2));
    two.broker.shutdown().await;
}

#[tokio::test]
async fn the_state_and_its_memory_go_with_the_namespace() {
    let node = Node::start(&TestEnv::new(), "one").await;
    node.add("a").await.unwrap();
    node.broker
        .delete_namespace_with_state(&node.broker.find().namespace(&topic(LOG).namespace()).await.unwrap())
        .await
        .unwrap();
    eventually("the release", async || (node.charged_words() == 0).then_some(())).await;
    assert!(node.coordinators.all().is_empty());
    node.broker.create_system_log(&topic(LOG), 1).await.unwrap();
    assert_eq!(node.add("b").await.unwrap(), "b");
    node.broker.shutdown().await;
}

#[tokio::test]
async fn an_unreadable_log_is_not_replayed_for_each_request() {
    let node = Node::start(&TestEnv::new(), "one").await;
    node.add("a").await.unwrap();
    node.context.is_unreadable.store(true, SeqCst);
    let old = node.tenure();
    node.broker.unload_topic(&topic(PARTITION)).await.unwrap();
    eventually("the end of the tenure", async || (!old.is_current()).then_some(())).await;
    for _ in 0..100 {
        let refused = node.add("b").await;
        assert!(matches!(refused, Err(Unanswered::NotStarted(error)) if error.kind == BrokerErrorKind::Metadata));
    }
    assert!(node.context.starts.load(SeqCst) < 50);
    node.context.is_unreadable.store(false, SeqCst);
    assert_eq!(eventually("another attempt", async || node.add("").await.ok()).await, "a");
    node.broker.shutdown().await;
}
