//! Virtual hosts, channels and the taking of messages in RabbitMQ's management API.

use super::{NONE, dead_letters_to, declare_delayed_exchange, delayed};
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

fn column(rows: &Value, name: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[name].clone()).collect()
}

async fn get(server: &Server, count: u32, ackmode: &str) -> Value {
    let body = json!({"count": count, "ackmode": ackmode, "encoding": "auto", "truncate": 3});
    let (status, text) = server.call("POST", "/api/queues/%2F/q/get", body).await;
    assert_eq!(status, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

#[test]
fn a_virtual_host_keeps_its_name() {
    script(async || {
        let server = standalone("--amqp").await;
        let file = json!({"queues": [{"vhost": "/shop", "name": "q"}, {"vhost": "my app", "name": "q"}]});
        assert_eq!(server.call("POST", "/api/definitions", file).await.0, 200);
        server.crash().await;
        for name in ["/shop", "my app"] {
            let mut channel = Channel::confirming(server.host(), name).await;
            channel.publish("q", ["m"]).await;
            let shown = server.get(&format!("/api/queues/{}/q", name.replace('/', "%2F").replace(' ', "%20"))).await;
            assert_eq!([&shown["vhost"], &shown["messages"]], [&json!(name), &json!(1)]);
        }
        assert_eq!(column(&server.get("/api/definitions").await["queues"], "vhost"), json!(["my app", "/shop"]));
        assert_eq!(server.call("DELETE", "/api/vhosts/shop", ()).await.0, 404);
    });
}

#[test]
fn a_virtual_host_is_deleted_unless_other_protocols_use_its_namespace() {
    script(async || {
        let server = standalone("--amqp").await;
        assert_eq!(server.call("PUT", "/api/vhosts/v", json!({"description": "d"})).await.0, 201);
        let mut channel = Channel::confirming(server.host(), "v").await;
        channel.declare("q", NONE).await;
        declare_delayed_exchange(&mut channel, "later").await;
        channel.bind("q", "later", "k").await;
        channel.publish("q", ["m"]).await;
        channel.try_publish("later", "k", &delayed("m", json!(600_000))).await.unwrap();
        for (topic, remedy) in [("public/v/other", "other"), ("public/v/q", "q/subscription/s")] {
            server.subscribe(topic, "s").await.close().await;
            let (status, text) = server.call("DELETE", "/api/vhosts/v", ()).await;
            assert!(status == 400 && text.contains(topic), "{status} {text}");
            assert_eq!(channel.ready("q").await, 1);
            server.delete(&format!("persistent/public/v/{remedy}")).await;
        }
        server.delete("/api/vhosts/v").await;
        assert!(!server.get("namespaces/public").await.to_string().contains("public/v"));
        until_equal(async || server.get("/api/connections").await, json!([])).await;
        assert_eq!(server.call("PUT", "/api/vhosts/v", json!({})).await.0, 201);
        until_equal(async || server.get("/api/vhosts/v").await["description"].take(), "").await;
        assert_eq!(server.get("/api/queues/v").await, json!([]));
        assert_eq!(server.call("DELETE", "/api/vhosts/%2F", ()).await.0, 405);
    });
}

#[test]
fn any_broker_takes_messages_and_settles_them_as_it_is_asked() {
    script(async || {
        let servers: [Server; 3] = nodes("--amqp").await;
        let mut channel = servers[0].amqp().await;
        channel.declare("dead", NONE).await;
        channel.declare("q", dead_letters_to("dead")).await;
        for server in &servers {
            let first = Content { headers: json!({"h": 1}), ..Content::new("first") };
            channel.try_publish("", "q", &first).await.unwrap();
            channel.publish("q", ["2nd", "3rd"]).await;
            let looked_at = get(server, 2, "ack_requeue_true").await;
            let expected = json!({
                "exchange": "", "routing_key": "q", "redelivered": false, "message_count": 2,
                "properties": {"delivery_mode": 2, "headers": {"h": 1}},
                "payload": "fir", "payload_bytes": 5, "payload_encoding": "string",
            });
            assert_eq!([&looked_at[0], &looked_at[1]["payload"]], [&expected, &json!("2nd")]);
            assert_eq!(channel.ready("q").await, 3);
            assert_eq!(column(&get(server, 1, "reject_requeue_false").await, "payload"), json!(["fir"]));
            assert_eq!(column(&get(server, 9, "ack_requeue_false").await, "redelivered"), json!([true, false]));
            assert_eq!(get(server, 9, "reject_requeue_true").await, json!([]));
        }
        assert_eq!([channel.ready("dead").await, channel.ready("q").await], [3, 0]);
        announce_the_final_stop();
    });
}

#[test]
fn channels_are_listed_with_their_settings_and_counts() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        channel.publish("q", numbers(0..3)).await;
        channel.limit_prefetch(2).await;
        channel.consume("q").await;
        let fields = ["number", "vhost", "confirm", "prefetch_count", "consumer_count"];
        let shown = server.get("/api/channels").await[0].take();
        assert_eq!(json!(fields.map(|field| &shown[field])), json!([1, "/", true, 2, 1]));
        wait(16 * SECOND).await;
        let in_path = |name: &Value| name.as_str().unwrap().replace(' ', "%20").replace('>', "%3E");
        let one = server.get(&format!("/api/channels/{}", in_path(&shown["name"]))).await;
        assert_eq!(one["messages_unacknowledged"], 2);
        let connection = in_path(&shown["connection_details"]["name"]);
        for path in [format!("/api/connections/{connection}/channels"), "/api/vhosts/%2F/channels".to_owned()] {
            assert_eq!(server.get(&path).await, json!([one]));
        }
        assert_eq!(channel.inspect("none").await, Err(404));
        assert_eq!(server.get("/api/channels").await, json!([]));
    });
}
