//! Untrusted input: no decoder panics, and what is decoded survives a round trip.
#![expect(clippy::unwrap_used, reason = "tests; the lint does not see that helpers of tests are tests")]

use policies::avro::Schema;
use policies::events::{Event, TopicPoliciesTable, schema};
use policies::fuzz;
use policies::{Policies, TopicPolicies};
use proptest::prelude::*;
use pulsar_proto::TopicName;
use serde_json::{Value, json};

fn event() -> Vec<u8> {
    let policies: TopicPolicies = serde_json::from_value(json!({
        "messageTTLInSeconds": 5,
        "subscriptionPolicies": {"s": {"dispatchRate": {"dispatchThrottlingRateInMsg": 1}}},
        "replicationClusters": ["a", "b"],
    }))
    .unwrap();
    let topic = TopicName::parse("persistent://t/n/x").unwrap();
    Event::set(&topic, &policies, "a", schema()).unwrap().value.unwrap()
}

/// Generates numbers, strings and objects of them.
fn anything() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![any::<i32>().prop_map(Value::from), "[a-z]{0,3}".prop_map(Value::from), Just(json!(true))];
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop::collection::btree_map("[a-z]{1,3}", inner, 0..3).prop_map(|members| json!(members))
    })
}

proptest! {
    #[test]
    fn no_reader_panics(input in prop::collection::vec(any::<u8>(), 0..300)) {
        fuzz::policy_formats(&input);
    }

    #[test]
    fn an_event_with_a_wrong_byte_is_read_or_refused(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = event();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        bytes.insert(0, 0);
        fuzz::policy_formats(&bytes);
    }

    #[test]
    fn unknown_members_are_preserved(name in "new_[a-z]{1,5}", value in anything()) {
        let stored = json!({
            "replication_clusters": [], "encryption_required": false, "deleted": false,
            "backlog_quota_map": {&name: value}, "persistence": {
                "bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 1, "bookkeeperAckQuorum": 1,
                "managedLedgerMaxMarkDeleteRate": 1.0, &name: value,
            }, &name: value,
        });
        let read: Policies = serde_json::from_value(stored.clone()).unwrap();
        prop_assert_eq!(serde_json::to_value(&read).unwrap(), stored);
    }
}

#[test]
fn an_event_that_ends_early_is_refused() {
    let bytes = event();
    for end in 0..bytes.len() {
        let read = TopicPoliciesTable::default().apply("persistent://t/n/x", Some(&bytes[..end]), schema());
        assert!(read.is_err(), "{end} of {} bytes", bytes.len());
    }
}

/// Short inputs that claim to contain a large or infinite amount of data.
#[test]
fn values_cannot_be_larger_than_their_bytes_allow() {
    let check = |schema: &str, value: &[u8], expected: &str| {
        let error = Schema::parse(schema.as_bytes()).and_then(|schema| schema.decode(value)).unwrap_err();
        assert!(error.to_string().ends_with(expected), "{schema}: {error}");
    };
    let billions = [0xfe, 0xff, 0xff, 0xff, 0xff, 0x0f];
    check(r#"{"type":"array","items":"null"}"#, &billions, "more values than their bytes can hold");
    check(r#"{"type":"map","values":"null"}"#, &billions, "the bytes end within a value");
    check(r#""string""#, &billions, "the bytes end within a value");
    check(
        r#"{"type":"record","name":"a","fields":[{"name":"a","type":"a"}]}"#,
        &[],
        "the values are nested too deeply",
    );
    let deep = format!("{}\"int\"{}", r#"{"type":"array","items":"#.repeat(100), "}".repeat(100));
    check(&deep, &[], "the types of the schema are nested too deeply");
}
