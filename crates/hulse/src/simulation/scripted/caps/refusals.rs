//! A tenant at its limit of topics or connections gets each protocol's own refusal at once.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{MetadataRequest, TopicName};
use tokio::time::timeout;

use super::*;

/// Returns the outcome as text.
async fn at_once(request: impl Future<Output: std::fmt::Debug>) -> String {
    timeout(SECOND, Box::pin(request)).await.map_or_else(|_| "late".to_owned(), |outcome| format!("{outcome:?}"))
}

#[test]
fn a_connection_beyond_the_limit_is_refused_at_once() {
    script(async || {
        let server = standalone(ALL_PROTOCOLS).await;
        for protocol in PROTOCOLS {
            protocol.prepare(&server).await;
        }
        server.publish("Amqp", ["waiting"]).await;
        let _admitted = server.producer("Mqtt").await;
        limit(&server, json!({"connections": 1})).await;
        let mut outcomes = Vec::new();
        for protocol in &PROTOCOLS[1..] {
            outcomes.push(at_once(protocol.publisher(&server).await.send(&["x"])).await.replace('"', ""));
        }
        outcomes.push(at_once(server.kafka().await.try_fetch("Kafka", 0)).await);
        outcomes.push(at_once(server.mqtt(mqtt::Login::lasting("d")).await.try_subscribe(&["Mqtt"], 1)).await);
        outcomes.push(at_once(server.amqp().await.try_consume("Amqp", 0, Value::Null)).await);
        outcomes.push(at_once(async { server.amqp().await.get("Amqp").await.map(drop) }).await);
        let of_publishers = ["Err(PolicyViolation)", "Err(0x97)", "Err(0)", "Err(2)"];
        let of_consumers = ["Err(PolicyViolation)", "[151]", "Err(406)", "Err(406)"];
        assert_eq!(outcomes, [of_publishers, of_consumers].concat());

        limit(&server, json!({"connections": -1})).await;
        for protocol in PROTOCOLS {
            protocol.publisher(&server).await.send(&["x"]).await.unwrap();
        }
    });
}

#[test]
fn a_topic_beyond_the_limit_is_refused_at_once_by_its_owner_and_by_other_nodes() {
    script(async || {
        let nodes: [Server; 3] = nodes(ALL_PROTOCOLS).await;
        nodes[0].put(&topic("only"), ()).await;
        limit(&nodes[0], json!({"topics": 1})).await;
        let mut found = Vec::new();
        for node in &nodes {
            let wanted = MetadataRequestTopic::default().with_name(Some(TopicName("new".into())));
            let request = MetadataRequest::default().with_topics(Some(vec![wanted]));
            let of_kafka = async { node.kafka().await.call(9, request).await.topics[0].error_code };
            let device = async || node.mqtt(mqtt::Login::clean("d")).await;
            found.push([
                at_once(async { ResponseError::try_from_code(of_kafka.await) }).await,
                at_once(device().await.try_publish(&mqtt::Message::new("new", "x"))).await,
                at_once(device().await.try_subscribe(&["new"], 1)).await,
                at_once(
                    node.mqtt(mqtt::Login::lasting("e")).await.try_publish(&mqtt::Message::exactly_once("new", "x", 1)),
                )
                .await,
                at_once(node.mqtt(mqtt::Login::lasting("f")).await.try_subscribe(&["new"], 1)).await,
                at_once(async { node.amqp().await.try_declare("new", amqp::DURABLE, Value::Null).await.map(drop) })
                    .await,
                at_once(node.rocketmq().await.try_send(ROCKETMQ_TOPIC, 0, "x", Value::Null)).await,
            ]);
        }
        assert_eq!(found, [["Some(InvalidTopicException)", "151", "[151]", "151", "[151]", "Err(406)", "2"]; 3]);
        announce_the_final_stop();
    });
}
