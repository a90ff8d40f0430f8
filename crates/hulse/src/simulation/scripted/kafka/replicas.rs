//! What Kafka's tools see of the copies of a partition.

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest, MetadataResponse, TopicName};

use crate::simulation::script::*;

async fn metadata(server: &Server) -> MetadataResponse {
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName("t".into())));
    server.kafka().await.call(9, MetadataRequest::default().with_topics(Some(vec![topic]))).await
}

/// Returns the number of replicas of `t`, and of those that are in sync.
async fn counts(server: &Server) -> (usize, usize) {
    let found = metadata(server).await;
    let partition = &found.topics[0].partitions[0];
    (partition.replica_nodes.len(), partition.isr_nodes.len())
}

#[test]
fn replicas_follow_the_running_nodes_and_the_persistence_policy() {
    script(async || {
        let [a, b, _c] = nodes("--kafka").await;
        a.kafka().await.create("t", "").await;
        assert_eq!(counts(&a).await, (3, 3));
        assert_eq!(a.kafka().await.config("t", "min.insync.replicas").await, "2");
        a.post(&format!("bookies/racks-info/{}:3181?group=default", b.host()), json!({"rack": "/zone-b"})).await;
        wait(SECOND).await;
        for broker in metadata(&a).await.brokers {
            assert_eq!(broker.rack.as_deref(), (*broker.host == b.host().to_string()).then_some("zone-b"));
        }
        announce_fault(warnings::ABSENT_NODE);
        b.stop().await;
        until_equal(async || counts(&a).await, (3, 2)).await;
        b.start().await;
        until_equal(async || counts(&a).await, (3, 3)).await;
        let two = json!({"bookkeeperEnsemble": 2, "bookkeeperWriteQuorum": 2, "bookkeeperAckQuorum": 2});
        a.post(&topic("t/persistence"), two).await;
        until_equal(async || counts(&a).await, (2, 2)).await;
    });
}

#[test]
fn a_standalone_has_one_replica_and_a_metadata_version() {
    script(async || {
        let server = standalone("--kafka").await;
        let mut kafka = server.kafka().await;
        kafka.create("t", "").await;
        assert_eq!(counts(&server).await, (1, 1));
        assert_eq!(kafka.config("t", "min.insync.replicas").await, "1");
        let features = kafka.call(3, ApiVersionsRequest::default()).await.finalized_features;
        assert!(features.iter().any(|one| *one.name == *"metadata.version" && one.max_version_level == 25));
    });
}
