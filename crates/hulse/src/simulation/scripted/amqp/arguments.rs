//! The arguments on which Hulse does not act: those that read back, and those that are refused.

use metadata::Expected;

use super::NONE;
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

fn with_type(mut arguments: Value, kind: &str) -> Value {
    arguments["x-queue-type"] = kind.into();
    arguments
}

fn retrying() -> Value {
    json!({"x-queue-type": "quorum", "x-delayed-retry-multiplier": 2})
}

fn retrying_policy() -> Value {
    json!({"name": "p", "pattern": "", "definition": {"delayed-retry-multiplier": 2}})
}

fn large() -> Value {
    json!({"note": "x".repeat(20_000)})
}

async fn arguments_of(server: &Server, section: &str, name: &str) -> Value {
    server.get(&format!("/api/{section}/%2F/{name}")).await["arguments"].take()
}

fn exported<'a>(file: &'a Value, section: &str, name: &str) -> &'a Value {
    &file[section].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap()["arguments"]
}

/// Terraform replaces a queue or an exchange unless it reads exactly what it has set.
#[test]
fn the_management_api_shows_exactly_the_arguments_that_it_was_given() {
    script(async || {
        let server = standalone("--amqp").await;
        let quorum = json!({
            "x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-quorum-initial-group-size": 3,
            "x-delivery-limit": -2,
        });
        let defaults = json!({"x-queue-type": "classic", "x-overflow": "drop-head", "x-single-active-consumer": false});
        let all = [
            ("queues", "plain", json!({})),
            ("queues", "lazy", json!({"x-queue-mode": "lazy", "x-message-ttl": 5, "owner": {"teams": ["a", 0.5]}})),
            ("queues", "quorum", quorum),
            ("queues", "defaults", defaults),
            ("queues", "stream", json!({"x-queue-type": "stream", "x-stream-filter-size-bytes": 32})),
            ("exchanges", "x", json!({"alternate-exchange": "y", "x-delayed-type": "topic", "hash-header": "h"})),
        ];
        for status in [201, 204] {
            for (section, name, arguments) in &all {
                let body = json!({ "arguments": arguments });
                assert_eq!(server.call("PUT", &format!("/api/{section}/%2F/{name}"), body).await.0, status);
            }
            server.crash().await;
            let export = server.get("/api/definitions").await;
            assert_eq!(server.call("POST", "/api/definitions", &export).await.0, 200);
            for (section, name, arguments) in &all {
                assert_eq!(arguments_of(&server, section, name).await, *arguments);
                let lacks_type = *section == "queues" && arguments["x-queue-type"].is_null();
                let expected = if lacks_type { with_type(arguments.clone(), "classic") } else { arguments.clone() };
                assert_eq!(*exported(&export, section, name), expected);
            }
        }
        assert_eq!(server.get("/api/queues/%2F/plain").await["type"], "classic");
    });
}

#[test]
fn the_arguments_of_a_first_declaration_stay_until_an_import_replaces_them() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        let first = json!({"x-queue-mode": "lazy", "owners": ["a", 1]});
        let later = json!({"owners": "b"});
        for arguments in [&first, &later] {
            channel.declare("q", arguments.clone()).await;
            channel.declare_exchange("x", "topic", DURABLE, arguments.clone()).await.unwrap();
        }
        channel.publish("q", ["m"]).await;
        let export = server.get("/api/definitions").await;
        assert_eq!(*exported(&export, "queues", "q"), with_type(first.clone(), "classic"));
        assert_eq!(*exported(&export, "exchanges", "x"), first);

        let file = json!({
            "queues": [{"name": "q", "arguments": later}],
            "exchanges": [{"name": "x", "type": "topic", "arguments": later}],
        });
        assert_eq!(server.call("POST", "/api/definitions/%2F", file).await.0, 200);
        assert_eq!(arguments_of(&server, "exchanges", "x").await, later);
        assert_eq!(arguments_of(&server, "queues", "q").await, with_type(later, "classic"));
        assert_eq!(channel.ready("q").await, 1);
    });
}

#[test]
fn an_argument_whose_neglect_could_lose_messages_is_refused_for_what_is_new() {
    script(async || {
        let server = standalone("--amqp").await;
        for (method, path, body) in [
            ("PUT", "queues/%2F/q", json!({ "arguments": retrying() })),
            ("POST", "definitions/%2F", json!({"queues": [{"name": "a"}, {"name": "q", "arguments": retrying()}]})),
            ("POST", "definitions/%2F", json!({"queues": [{"name": "a"}], "policies": [retrying_policy()]})),
            ("PUT", "policies/%2F/p", retrying_policy()),
            ("PUT", "operator-policies/%2F/p", retrying_policy()),
        ] {
            let (status, text) = server.call(method, &format!("/api/{path}"), body).await;
            assert!(status == 400 && text.contains("delayed-retry-multiplier'"), "{path}: {text}");
        }
        for refused in [retrying(), large()] {
            assert_eq!(server.amqp().await.try_declare("q", DURABLE, refused).await.err(), Some(406));
        }
        assert_eq!(server.amqp().await.declare_exchange("x", "topic", DURABLE, large()).await.err(), Some(406));
        assert_eq!(server.get("/api/queues").await, json!([]));
        assert_eq!(server.get("/api/policies").await, json!([]));

        // This is what release 0.7.0 has stored for the same declaration.
        let mut channel = server.amqp().await;
        channel.declare("q", with_type(NONE, "quorum")).await;
        channel.publish("q", ["m"]).await;
        channel.declare("q", retrying()).await;
        assert_eq!(channel.ready("q").await, 1);
    });
}

#[test]
fn nothing_is_refused_until_the_upgrade_is_finalized_and_what_exists_by_then_stays_usable() {
    script(async || {
        let [node] = nodes("--amqp").await;
        node.store().delete(cluster_version::NODE, Expected::Any).await.unwrap();
        announce_fault(warnings::ABSENT_NODE);
        node.stop().await;
        node.start().await;
        let file = json!({"queues": [{"name": "imported", "arguments": retrying()}], "policies": [retrying_policy()]});
        for _ in ["before finalizing", "after finalizing"] {
            let mut channel = node.amqp().await;
            channel.declare("q", retrying()).await;
            channel.declare("large", large()).await;
            channel.declare_exchange("x", "topic", DURABLE, large()).await.unwrap();
            let (status, text) = node.call("POST", "/api/definitions/%2F", &file).await;
            assert!(status == 200 && text.contains("'imported'") && text.contains("policy 'p'"), "{text}");
            assert_eq!(node.call("POST", "/api/definitions", node.get("/api/definitions").await).await.0, 200);
            assert_eq!(arguments_of(&node, "queues", "q").await, retrying());
            assert_eq!(arguments_of(&node, "queues", "large").await, with_type(NONE, "classic"));
            assert_eq!(node.call("POST", "hulse/cluster-version", ()).await.0, 200);
        }
        assert_eq!(node.amqp().await.try_declare("new", DURABLE, retrying()).await.err(), Some(406));
    });
}
