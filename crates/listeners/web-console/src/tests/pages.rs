//! The endpoints behind the console's alerts and owners.

use broker::BrokerConfig;
use serde_json::{Value, json};

use super::fixture::{Fixture, with_brokers};
use crate::Settings;

const TOPICS: &str = "/admin/v2/persistent/public/default";

async fn get(fixture: &Fixture, path: &str) -> Value {
    let (status, body) = fixture.request(&format!("GET {path}"), None).await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

#[test]
fn a_near_quota_is_an_alert_and_callers_share_the_report() {
    let of_admin = admin::Settings { bookies: vec!["bookie:3181".to_owned()], ..Default::default() };
    with_brokers::<1>(BrokerConfig::default(), of_admin, Settings::default(), async |[fixture]| {
        let table = r#"
            POST /admin/v2/namespaces/public/default/backlogQuota {"limitSize":10,"policy":"producer_exception"} => 204
            PUT {t}/full => 204
            PUT {t}/full/subscription/s => 204
            POST /topics/persistent/public/default/full {"messages":[{"payload":"m"}]} => 200
        "#;
        fixture.check(&table.replace("{t}", TOPICS)).await;
        let report = get(fixture, "/admin/v2/alerts").await;
        assert_eq!(report["alerts"].as_object().unwrap().len(), 1, "{report}");
        let case = &report["alerts"]["HulseBacklogNearSizeQuota"]["worst"][0];
        assert_eq!(
            (&case["topic"], &case["severity"]),
            (&json!("persistent://public/default/full"), &json!("critical"))
        );
        assert_eq!(report["brokers"], json!({ &fixture.admin.broker.config().broker_id: null }));
        assert_eq!((&report["bookies"], &report["unanswered"]), (&json!({ "bookie:3181": "running" }), &json!({})));

        fixture.check(&format!("POST {TOPICS}/full/subscription/s/skip_all => 204")).await;
        tokio::time::pause();
        assert_eq!(get(fixture, "/admin/v2/alerts").await, report);
        tokio::time::advance(std::time::Duration::from_secs(5)).await;
        tokio::time::resume();
        assert_eq!(get(fixture, "/admin/v2/alerts").await["alerts"], json!({}));
    });
}

#[test]
fn any_broker_names_the_owners_without_assigning_a_bundle() {
    with_brokers::<2>(BrokerConfig::default(), Default::default(), Settings::default(), async |[one, other]| {
        let table = r#"
            PUT /admin/v2/namespaces/public/owned {"bundles":{"numBundles":1}} => 204
            PUT /admin/v2/persistent/public/owned/p/partitions 2 => 204
            PUT /admin/v2/namespaces/public/owned/unload => 204
        "#;
        one.check(table).await;
        let list = "/admin/v2/topic-list/public/owned";
        assert_eq!(get(one, list).await["topics"][0].get("owners"), None);
        for _ in 0..2 {
            assert_eq!(get(one, &format!("{list}?owners=true")).await["topics"][0]["owners"], json!([]));
        }
        let found = get(one, "/lookup/v2/topic/persistent/public/owned/p-partition-0").await;
        let owner = found["httpUrl"].as_str().unwrap().trim_start_matches("http://");
        for fixture in [one, other] {
            let row = &get(fixture, &format!("{list}?owners=true")).await["topics"][0];
            assert_eq!((&row["owners"], &row["loaded"]), (&json!([owner]), &json!(0)));
            let hour = get(fixture, "/admin/v2/persistent/public/owned/p/lastHour").await;
            assert_eq!(hour["covered"], if fixture.admin.broker.config().broker_id == owner { 2 } else { 0 });
            fixture.check("PUT /admin/v2/persistent/public/owned/p/unload => 204").await;
        }
    });
}

#[test]
fn a_question_between_brokers_keeps_its_form_and_its_caller() {
    let golden = r#"{"inspector":"kafka","verb":"groups","parameters":{"limit":"5"},"role":"proxy","originalPrincipal":"alice","address":"10.0.0.1:2"}"#;
    let caller = authorization::Caller::new(Some("proxy".into()), Some("alice".into()), "10.0.0.1:2".parse().ok());
    let question = network::Question::new("kafka", "groups", &caller).with("limit", 5);
    assert_eq!(serde_json::to_string(&question).unwrap(), golden);
    assert_eq!(serde_json::from_str::<network::Question>(golden).unwrap().caller(), caller);
}
