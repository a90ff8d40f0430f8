//! A fetch session misses no change of the partitions that its requests leave out.

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic, ForgottenTopic};
use kafka_protocol::messages::{FetchRequest, TopicName};

use crate::simulation::protocols::kafka::Connection;
use crate::simulation::script::*;

const TOPICS: [&str; 3] = ["a", "b", "c"];
const NOTHING: [&str; 0] = [];

struct Session {
    connection: Connection,
    next: FetchRequest,
}

impl Session {
    /// Creates [`TOPICS`], and returns a session that waits for all of them.
    async fn open(server: &Server) -> Session {
        let next = FetchRequest::default().with_session_epoch(0).with_min_bytes(1).with_max_wait_ms(10);
        let mut session = Session { connection: server.kafka().await, next };
        for name in TOPICS {
            session.connection.create(name, "").await;
        }
        assert_eq!(session.fetch(&TOPICS.map(|name| (name, 0))).await, NOTHING);
        assert_eq!(session.fetch(&[]).await, NOTHING);
        session
    }

    /// Moves topics to offsets, and returns those that are answered with records.
    async fn fetch(&mut self, moved: &[(&str, i64)]) -> Vec<String> {
        let topic = |&(name, offset): &(&str, i64)| {
            let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
            FetchTopic::default().with_topic(TopicName(name.to_owned().into())).with_partitions(vec![partition])
        };
        let mut response =
            self.connection.call(11, self.next.clone().with_topics(moved.iter().map(topic).collect())).await;
        assert_ne!(response.session_id, 0, "{response:?}");
        self.next.session_id = response.session_id;
        self.next.session_epoch += 1;
        self.next.forgotten_topics_data.clear();
        response.responses.retain(|topic| topic.partitions[0].records.as_ref().is_some_and(|all| !all.is_empty()));
        response.responses.iter().map(|topic| topic.topic.to_string()).collect()
    }
}

#[test]
fn a_resting_partition_is_answered_as_soon_as_it_has_records() {
    script(async || {
        let server = standalone("--kafka").await;
        let mut session = Session::open(&server).await;
        let mut producer = server.kafka().await;
        producer.produce("a", &[("k", "between requests")]).await;
        assert_eq!(session.fetch(&[]).await, ["a"]);
        assert_eq!(session.fetch(&[]).await, ["a"]);
        let forgotten = ForgottenTopic::default().with_topic(TopicName("c".into())).with_partitions(vec![0]);
        session.next.forgotten_topics_data.push(forgotten);
        assert_eq!(session.fetch(&[("a", 1)]).await, NOTHING);
        producer.produce("c", &[("k", "forgotten")]).await;
        session.next.max_wait_ms = 25_000;
        // The forgotten partition is closed during these rounds.
        for offset in 0..4 {
            let began = Instant::now();
            let produce = async {
                wait(20 * SECOND).await;
                producer.produce("b", &[("k", "during a request")]).await
            };
            assert_eq!(futures_util::future::join(session.fetch(&[]), produce).await.0, ["b"]);
            assert!(began.elapsed() < 21 * SECOND);
            session.next.max_wait_ms = 10;
            assert_eq!(session.fetch(&[("b", offset + 1)]).await, NOTHING);
            session.next.max_wait_ms = 25_000;
        }
        server.put(&topic("a/unload"), ()).await;
        server.publish("a", ["after a move"]).await;
        assert_eq!(session.fetch(&[]).await, ["a"]);
    });
}

#[test]
fn partitions_that_do_not_fit_an_answer_get_their_turn() {
    script(async || {
        let server = standalone("--kafka").await;
        let mut session = Session::open(&server).await;
        for name in TOPICS {
            session.connection.produce(name, &[("k", "v")]).await;
        }
        session.next.max_bytes = 1;
        let mut answered = Vec::new();
        for _ in 0..2 * TOPICS.len() {
            answered.extend(session.fetch(&[]).await);
        }
        assert_eq!(answered.len(), 2 * TOPICS.len());
        assert!(TOPICS.iter().all(|name| answered.iter().any(|one| one == name)), "{answered:?}");
    });
}
