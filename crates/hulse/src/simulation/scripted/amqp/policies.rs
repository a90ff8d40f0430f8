//! RabbitMQ's policies and the other settings of a virtual host, and what its federation and monitors ask for.

use super::NONE;
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

async fn import(server: &Server, file: &Value) {
    let (status, report) = server.call("POST", "/api/definitions", file).await;
    assert!(status == 200 && report.contains(r#""warnings":[]"#), "{status} {report}");
}

async fn set_policy(server: &Server, pattern: &str, definition: Value) -> u16 {
    server.call("PUT", "/api/policies/%2F/p", json!({"pattern": pattern, "definition": definition})).await.0
}

fn dead_letters() -> Value {
    json!({"dead-letter-exchange": "", "dead-letter-routing-key": "dead"})
}

async fn reject_next(channel: &mut Channel, queue: &str) {
    let tag = channel.get(queue).await.unwrap().tag;
    channel.reject(tag).await;
}

#[test]
fn a_policy_applies_to_present_and_future_queues_until_it_is_deleted() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        for queue in ["dead", "jobs.present"] {
            channel.declare(queue, NONE).await;
        }
        channel.publish("jobs.present", ["present"]).await;
        let earlier = channel.get("jobs.present").await.unwrap().tag;
        let policy = json!({"vhost": "/", "name": "p", "pattern": "^jobs", "definition": dead_letters()});
        import(&server, &json!({"policies": [policy]})).await;
        // It was delivered without a copy for its dead letter, so it comes once more.
        channel.reject(earlier).await;
        reject_next(&mut channel, "jobs.present").await;
        until_equal(async || channel.ready("dead").await, 1).await;
        wait(3 * SECOND).await;
        server.crash().await;
        let mut channel = server.amqp().await;
        channel.declare("jobs.future", NONE).await;
        channel.publish("jobs.future", ["future", "dropped"]).await;
        reject_next(&mut channel, "jobs.future").await;
        until_equal(async || channel.ready("dead").await, 2).await;
        assert_eq!(server.get("/api/queues/%2F/jobs.future").await["policy"], "p");
        server.delete("/api/policies/%2F/p").await;
        reject_next(&mut channel, "jobs.future").await;
        wait(3 * SECOND).await;
        assert_eq!([channel.ready("dead").await, channel.ready("jobs.future").await], [2, 0]);
    });
}

#[test]
fn an_idle_queue_is_not_read_until_its_first_message_is_due() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        for queue in ["dead", "jobs"] {
            channel.declare(queue, NONE).await;
        }
        let mut definition = dead_letters();
        definition["message-ttl"] = json!(120_000);
        assert_eq!(set_policy(&server, "^jobs", definition).await, 201);
        let short = Content { expiration: Some("1000".to_owned()), ..Content::new("short") };
        channel.publish("jobs", ["first"]).await;
        channel.try_publish("", "jobs", &short).await.unwrap();
        channel.publish("jobs", ["last"]).await;
        // Only then do the entries come from the bookie.
        server.crash().await;
        wait(10 * SECOND).await;
        let reads = async || server.metric_sum("hulse_log_reads_total", &[]).await;
        let before = reads().await;
        wait(30 * SECOND).await;
        assert_eq!(reads().await, before);

        // The message behind the first one is overdue, and expires as soon as it is the first itself.
        let mut channel = server.amqp().await;
        let first = channel.get("jobs").await.unwrap();
        channel.acknowledge(first.tag).await;
        wait(2 * SECOND).await;
        assert_eq!(channel.ready("dead").await, 1);
        wait(70 * SECOND).await;
        assert_eq!(channel.ready("dead").await, 1);
        wait(10 * SECOND).await;
        assert_eq!(channel.ready("dead").await, 2);
    });
}

#[test]
fn a_policy_is_in_effect_on_all_brokers_when_it_is_answered() {
    script(async || {
        // The nodes stop one after the other.
        announce("cannot re-replicate a ledger");
        announce("connection lost");
        let [a, b, _] = nodes("amqpListeners=amqp://HOST:5672").await;
        let mut channel = b.amqp().await;
        channel.declare("unrouted", NONE).await;
        channel.bind("unrouted", "amq.fanout", "").await;
        assert_eq!(set_policy(&a, "^amq.topic$", json!({"alternate-exchange": "amq.fanout"})).await, 201);
        channel.try_publish("amq.topic", "k", &Content::new("m")).await.unwrap();
        assert_eq!(channel.ready("unrouted").await, 1);
        let nodes = a.get("/api/nodes").await;
        assert_eq!(Vec::from_iter(nodes.as_array().unwrap().iter().map(|node| &node["running"])), [true; 3]);
        let own = a.get("/api/overview").await["node"].as_str().unwrap().to_owned();
        assert_eq!(a.get(&format!("/api/nodes/{own}")).await["disk_free_alarm"], false);
    });
}

#[test]
fn a_new_ttl_spares_the_messages_that_wait() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        channel.publish("q", numbers(0..20)).await;
        server.publish("q", ["from Pulsar"]).await;
        wait(10 * SECOND).await;
        set_policy(&server, "^q$", json!({"message-ttl": 5000})).await;
        channel.publish("q", ["expires"]).await;
        wait(10 * SECOND).await;
        server.crash().await;
        let mut channel = server.amqp().await;
        channel.consume("q").await;
        let bodies = Vec::from_iter(channel.deliveries().await.into_iter().map(|delivery| delivery.content.body));
        assert_eq!(bodies, [numbers(0..20), vec!["from Pulsar".to_owned()]].concat());
    });
}

#[test]
fn retries_expire_although_their_ttl_has_been_removed() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("work", NONE).await;
        channel.declare("retries", super::dead_letters_to("work")).await;
        set_policy(&server, "^retries$", json!({"message-ttl": 60_000})).await;
        channel.publish("retries", numbers(0..5)).await;
        server.delete("/api/policies/%2F/p").await;
        channel.publish("retries", ["stays"]).await;
        server.crash().await;
        let mut channel = server.amqp().await;
        for expected in [[0, 6], [5, 1], [5, 1]] {
            wait(40 * SECOND).await;
            assert_eq!([channel.ready("work").await, channel.ready("retries").await], expected);
        }
    });
}

#[test]
fn a_policy_does_not_apply_to_a_queue_whose_type_lacks_one_of_its_keys() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        set_policy(&server, "", json!({"delivery-limit": 5, "message-ttl": 1000})).await;
        for kind in ["classic", "quorum"] {
            channel.declare(kind, json!({ "x-queue-type": kind })).await;
            channel.publish(kind, numbers(0..20)).await;
        }
        wait(5 * SECOND).await;
        assert_eq!([channel.ready("classic").await, channel.ready("quorum").await], [20, 0]);
        assert_eq!(server.get("/api/queues/%2F/classic").await["policy"], NONE);
    });
}

#[test]
fn a_pattern_may_look_ahead() {
    script(async || {
        let server = standalone("--amqp").await;
        assert_eq!(set_policy(&server, r"^(?!(sys\.)|(.*_tmp_)).*", json!({"max-length": 1})).await, 201);
        let mut channel = server.amqp().await;
        for (queue, expected) in [("jobs", json!("p")), ("sys.log", NONE), ("a_tmp_b", NONE)] {
            channel.declare(queue, NONE).await;
            assert_eq!(server.get(&format!("/api/queues/%2F/{queue}")).await["policy"], expected);
        }
    });
}

#[test]
fn an_operator_policy_limits_the_policies_and_arguments_of_a_tenant() {
    script(async || {
        let server = standalone("--amqp").await;
        let path = "/api/operator-policies/%2F/cap";
        let value = json!({"pattern": "", "apply-to": "queues", "priority": 0, "definition": {"max-length": 3}});
        assert_eq!(server.call("PUT", path, &value).await.0, 201);
        assert_eq!(server.call("PUT", path, json!({"pattern": "", "definition": dead_letters()})).await.0, 400);
        set_policy(&server, "^long$", json!({"max-length": 9})).await;
        let mut channel = server.amqp().await;
        for (queue, arguments, expected) in [("long", NONE, 3), ("short", json!({"x-max-length": 2}), 2)] {
            channel.declare(queue, arguments).await;
            channel.publish(queue, numbers(0..5)).await;
            assert_eq!(channel.ready(queue).await, expected);
        }
        let shown = server.get("/api/queues/%2F/long").await;
        assert_eq!([&shown["policy"], &shown["operator_policy"]], ["p", "cap"]);

        let export = server.get("/api/definitions").await;
        assert_eq!(
            export["parameters"],
            json!([{"vhost": "/", "component": "operator_policy", "name": "cap", "value": value}])
        );
        assert_eq!(export["policies"].as_array().unwrap().len(), 1);
        server.delete(path).await;
        channel.publish("long", numbers(0..5)).await;
        assert_eq!(channel.ready("long").await, 8);
        import(&server, &export).await;
        assert_eq!(channel.ready("long").await, 3);
        assert_eq!(server.get("/api/operator-policies").await[0]["name"], "cap");
    });
}

#[test]
fn a_ttl_is_changed_for_later_messages_by_a_policy_or_by_an_import() {
    script(async || {
        let server = standalone("--amqp").await;
        let file = |ttl: u64| json!({"queues": [{"vhost": "/", "name": "own", "arguments": {"x-message-ttl": ttl}}]});
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        for (ttl_ms, status) in [(20_000, 201), (60_000, 204)] {
            import(&server, &file(ttl_ms)).await;
            assert_eq!(set_policy(&server, "^q$", json!({ "message-ttl": ttl_ms })).await, status);
            for queue in ["own", "q"] {
                channel.publish(queue, ["m"]).await;
            }
        }
        for expected in [1, 0] {
            wait(40 * SECOND).await;
            assert_eq!([channel.ready("own").await, channel.ready("q").await], [expected; 2]);
        }
        channel.declare("own", json!({"x-message-ttl": 60_000})).await;
        for wrong in [json!({"message-ttl": -1}), json!({"federation-upstream-set": "all"})] {
            assert_eq!(set_policy(&server, "", wrong).await, 400);
        }
    });
}

#[test]
fn an_import_drops_no_message_before_the_route_of_its_dead_letters_exists() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("jobs", NONE).await;
        channel.publish("jobs", numbers(0..3)).await;
        let definition = json!({"max-length": 0, "dead-letter-exchange": "dlx"});
        let file = json!({
            "policies": [{"vhost": "/", "name": "p", "pattern": "^jobs$", "definition": definition}],
            "exchanges": [{"vhost": "/", "name": "dlx", "type": "fanout"}],
            "queues": (["a", "b", "c", "dead"].map(|name| json!({"vhost": "/", "name": name}))),
            "bindings": [{"vhost": "/", "source": "dlx", "destination": "dead", "destination_type": "queue"}],
        });
        import(&server, &file).await;
        until_equal(async || channel.ready("dead").await, 3).await;
    });
}

#[test]
fn a_namespace_is_deleted_with_its_policies() {
    script(async || {
        let server = standalone("--amqp").await;
        let policy = json!({"vhost": "n", "name": "p", "pattern": "", "definition": {"message-ttl": 1}});
        import(&server, &json!({"policies": [policy]})).await;
        server.delete("namespaces/public/n").await;
        server.put("namespaces/public/n", ()).await;
        until_equal(async || server.get("/api/policies/n").await, json!([])).await;
    });
}

#[test]
fn a_raised_limit_in_bytes_drops_nothing_more() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        for (bytes, expected) in [(2, 2), (100, 6)] {
            set_policy(&server, "", json!({"max-length-bytes": bytes})).await;
            channel.publish("q", numbers(0..4)).await;
            wait(3 * SECOND).await;
            assert_eq!(channel.ready("q").await, expected);
        }
    });
}

#[test]
fn an_export_equals_what_was_imported() {
    script(async || {
        let server = standalone("--amqp").await;
        let metadata = json!({"description": "d", "tags": ["t"], "default_queue_type": "quorum"});
        let arguments =
            json!({"x-queue-type": "classic", "x-queue-mode": "lazy", "x-overflow": "drop-head", "owner": "me"});
        let file = json!({
            "vhosts": [{"name": "/", "metadata": metadata}],
            "policies": [{
                "vhost": "/", "name": "p", "pattern": "^q", "apply-to": "classic_queues", "priority": 3,
                "definition": {"max-length": 5, "queue-version": 2},
            }],
            "queues": [{"vhost": "/", "name": "q", "type": "classic", "durable": true, "auto_delete": false, "arguments": arguments}],
            "exchanges": [{
                "vhost": "/", "name": "x", "type": "topic", "durable": true, "auto_delete": false, "internal": false,
                "arguments": {"owner": "me"},
            }],
        });
        import(&server, &file).await;
        server.crash().await;
        let export = server.get("/api/definitions").await;
        for section in ["policies", "queues", "exchanges"] {
            assert_eq!(export[section], file[section]);
        }
        assert_eq!(export["vhosts"][0]["metadata"], metadata);
    });
}

#[test]
fn a_declaration_without_a_type_gets_the_default_of_its_virtual_host() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("earlier", NONE).await;
        let imported = json!({"vhost": "/", "name": "imported", "arguments": {"x-queue-type": "quorum"}});
        import(&server, &json!({"vhosts": [{"name": "/", "default_queue_type": "quorum"}], "queues": [imported]}))
            .await;
        for (queue, flags, kind) in [
            ("imported", DURABLE, "quorum"),
            ("new", DURABLE, "quorum"),
            ("earlier", DURABLE, "classic"),
            ("private", DURABLE | EXCLUSIVE, "classic"),
        ] {
            channel.try_declare(queue, flags, NONE).await.unwrap();
            assert_eq!(server.get(&format!("/api/queues/%2F/{queue}")).await["type"], kind);
        }
        assert_eq!(server.call("PUT", "/api/vhosts/other", json!({"default_queue_type": "stream"})).await.0, 201);
        assert_eq!(server.get("/api/vhosts/other").await["default_queue_type"], "stream");
    });
}

#[test]
fn the_exchange_of_a_federation_link_passes_on_what_has_not_gone_round() {
    script(async || {
        let (mut channel, queue) = (standalone("--amqp").await.amqp().await, "federation: x -> rabbit@far");
        let link = json!({"x-max-hops": 2, "x-downstream-name": "rabbit@far", "x-downstream-vhost": "/"});
        channel.declare(queue, json!({"x-internal-purpose": "federation"})).await;
        channel.declare_exchange("link", "x-federation-upstream", DURABLE, link).await.unwrap();
        channel.bind(queue, "link", "").await;
        let hop = |cluster: &str| json!({"cluster-name": cluster, "vhost": "/"});
        for (body, hops, answer) in [
            ("returning", json!([hop("rabbit@far")]), Err(312)),
            ("too far", json!([hop("a"), hop("b")]), Err(312)),
            ("one hop", json!([hop("a")]), Ok(())),
        ] {
            let content = Content { headers: json!({"x-received-from": hops}), ..Content::new(body) };
            assert_eq!(channel.try_publish("link", "", &content).await, answer, "{body}");
        }
        channel.try_publish("link", "", &Content::new("own")).await.unwrap();
        channel.consume(queue).await;
        assert_eq!(channel.bodies(2).await, ["one hop", "own"]);
    });
}

#[test]
fn overdue_messages_behind_a_live_one_overflow_with_it_or_expire_when_it_is_taken() {
    for (overflows, expected) in [(true, ["maxlen", "maxlen", "expired"]), (false, ["expired", "expired", "rejected"])]
    {
        script(async move || {
            let server = standalone("--amqp").await;
            let mut channel = server.amqp().await;
            channel.declare("dead", NONE).await;
            channel.declare("q", super::dead_letters_to("dead")).await;
            channel.publish("q", ["live"]).await;
            set_policy(&server, "^q$", json!({"message-ttl": 1})).await;
            channel.publish("q", ["overdue"; 2]).await;
            wait(2 * SECOND).await;
            if overflows {
                set_policy(&server, "^q$", json!({"max-length": 1})).await;
            } else {
                let get = json!({"count": 1, "ackmode": "reject_requeue_false", "encoding": "auto"});
                let (_, rows) = server.call("POST", "/api/queues/%2F/q/get", get).await;
                assert!(rows.contains(r#""message_count":0"#), "{rows}");
            }
            channel.consume("dead").await;
            for reason in expected {
                assert_eq!(channel.delivery().await.content.headers["x-death"][0]["reason"], reason);
            }
        });
    }
}
