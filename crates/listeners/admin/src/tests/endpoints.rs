//! Calls every Pulsar endpoint once and generates `docs/reference/endpoints.md` from the responses.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use broker::{BrokerConfig, DynamicSettings};
use serde_json::Value;
use tower::ServiceExt;

use super::fixture::with_fixture;
use crate::{Settings, router, v1_paths};

/// The endpoints of Pulsar 4.0.1, without the V1 admin API. Each line has the method, the path with its query, and a
/// valid body. `{parts}` is a partitioned topic, `{new}` is an unused name, and `{spare}` names something that exists
/// but is not in use.
const ENDPOINTS: &str = include_str!("endpoints.txt");

/// Pairs of path prefixes that have the same endpoints.
const ALIASED_PREFIXES: [(&str, &str); 3] =
    [("/admin/v2/persistent", "/admin/v2/non-persistent"), ("/v3/sources", "/v3/source"), ("/v3/sinks", "/v3/sink")];

/// Setup requests. Each one runs before every endpoint whose line contains the setup line's first word.
const SETUP_REQUESTS: &str = r#"
/ PUT /admin/v2/tenants/{tenant} {"allowedClusters":["standalone"]}
/ PUT /admin/v2/namespaces/{tenant}/{namespace} {"bundles":{"numBundles":1}}
/destination/ PUT /admin/namespaces/{tenant}/{cluster}/{namespace}
{spare} PUT /admin/v2/tenants/{spare} {"allowedClusters":["standalone"]}
{spare} PUT /admin/v2/clusters/{spare} {}
{domainName} POST /admin/v2/clusters/{cluster}/failureDomains/{domainName} {}
Isolation POST /admin/v2/clusters/{cluster}/namespaceIsolationPolicies/{policyName} {"namespaces":["a/b"],"primary":["b"],"auto_failover_policy":{"policy_type":"min_available","parameters":{"min_limit":"1","usage_threshold":"80"}}}
{resourcegroup} PUT /admin/v2/resourcegroups/{resourcegroup} {}
{bookie} POST /admin/v2/bookies/racks-info/{bookie}?group=g {"rack":"/r"}
{parts} PUT /admin/v2/{domain}/{tenant}/{namespace}/{parts}/partitions 2
{topic} PUT /admin/v2/{domain}/{tenant}/{namespace}/{topic}
{topic} PUT /admin/v2/persistent/{tenant}/{namespace}/{topic}/subscription/{subscription}
{topic} POST /topics/{domain}/{tenant}/{namespace}/{topic} {"messages":[{"payload":"a"},{"payload":"b"}]}"#;

const HEAD: &str = "# REST endpoints

This page covers all 655 REST endpoints of Apache Pulsar 4.0, each with the response of a broker with default settings to one
well-formed request. A test generates it. The paths of the V1 admin API (`/admin/…` without a version) map to the same endpoints.
See [Authorization](../security/rights.md) for the permission that each endpoint requires, and [REST](../messaging/rest.md) for publishing messages.

An endpoint of an unsupported feature responds with 501 and names the feature. Functions, packages and transactions respond as they do
in Pulsar when they are disabled. `{parts}` is a partitioned topic, `{new}` a new name, and `{spare}` an existing but unused resource.
The paths below `non-persistent`, `source` and `sink` are listed only where they respond differently from `persistent`, `sources` and `sinks`.
";

/// Sends the request in `line` and returns the status, and the body if it is JSON.
async fn request(router: &Router, line: &str, names: &[(&str, String)]) -> (u16, Option<Value>) {
    let line = names
        .iter()
        .fold(line.to_owned(), |line, (placeholder, name)| line.replace(&format!("{{{placeholder}}}"), name));
    let mut words = line.splitn(3, ' ');
    let (method, path, body) = (words.next().unwrap(), words.next().unwrap(), words.next().unwrap_or_default());
    let path: Vec<&str> = path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
    let (kind, body) =
        body.strip_prefix('@').and_then(|body| body.split_once(' ')).unwrap_or(("application/json", body));
    let request = Request::builder().method(method).uri(path.join("/")).header("content-type", kind);
    let request = v1_paths::translate(request.body(Body::from(body.to_owned())).unwrap());
    let answer = router.clone().oneshot(request).await.unwrap();
    (answer.status().as_u16(), serde_json::from_slice(&to_bytes(answer.into_body(), 16 << 20).await.unwrap()).ok())
}

#[test]
fn the_endpoints_page_is_current() {
    let mut lines: Vec<String> = ENDPOINTS.lines().map(str::to_owned).collect();
    for (one, twin) in ALIASED_PREFIXES {
        lines.extend(ENDPOINTS.lines().filter(|line| line.contains(one)).map(|line| line.replace(one, twin)));
    }
    assert_eq!(lines.len(), 655);
    let (mut responses, mut counts, mut unknown) =
        (BTreeMap::<String, Vec<String>>::new(), BTreeMap::new(), Vec::new());
    with_fixture(BrokerConfig::default(), Settings { stop: Some(|| ()), ..Settings::default() }, async |fixture| {
        let config = fixture.admin.broker.config().clone();
        let changing =
            DynamicSettings { keys: &["defaultNumPartitions"], configure: Box::new(move |_| Ok(config.clone())) };
        fixture.admin.broker.follow_settings(changing).await.unwrap();
        let router = router(fixture.admin.clone());
        for (index, line) in lines.iter().enumerate() {
            let own = ["tenant", "new", "spare", "resourcegroup"]
                .map(|placeholder| (placeholder, format!("{placeholder}{index}")));
            let fixed = [
                ("domain", if line.contains("/non-persistent/") { "non-persistent" } else { "persistent" }),
                ("cluster", "standalone"),
                ("namespace", "n"),
                ("topic", "x"),
                ("parts", "p"),
                ("subscription", "s"),
                ("bundle", "0x00000000_0xffffffff"),
                ("bookie", "bookie:3181"),
                ("brokerId", &fixture.admin.broker.config().broker_id),
                ("configName", "defaultNumPartitions"),
                ("version", "0"),
                ("group", "g"),
            ];
            let mut names = [&own[..], &fixed.map(|(placeholder, name)| (placeholder, name.to_owned()))].concat();
            for (_, step) in
                SETUP_REQUESTS.lines().filter_map(|step| step.split_once(' ')).filter(|step| line.contains(step.0))
            {
                let (status, answer) = request(&router, step, &names).await;
                assert!(status < 300, "{step} before {line}: {status} {answer:?}");
                if let Some(id) = answer.unwrap_or_default()["messagePublishResults"][0]["messageId"].as_str() {
                    names.push(("ledgerId", id.split(':').next().unwrap().to_owned()));
                }
            }
            let (status, answer) = request(&router, line, &names).await;
            let reason = answer.as_ref().and_then(|answer| answer["reason"].as_str());
            if status >= 300 && reason.is_none() || status == 500 {
                unknown.push(format!("{line}: {status} {reason:?}"));
            }
            let kind = match status {
                ..300 => "success",
                501 => "feature not supported (501)",
                409 | 503 if line.contains("/v3/") || line.contains("/functions") || line.contains("/worker") => {
                    "feature disabled"
                }
                _ => "refused: requires a persistent topic or an object that does not exist",
            };
            *counts.entry(kind).or_insert(0) += 1;
            let words: Vec<&str> = line.split([' ', '?']).collect();
            let reason = if kind == "feature disabled" { kind } else { reason.unwrap_or_default() };
            let answer = format!("{status} {}", reason.replace(&own[0].1, "t"));
            responses.entry(words[1].to_owned()).or_default().push(format!("{} {}", words[0], answer.trim_end()));
        }
    });
    let mut table = String::new();
    for (path, own) in &responses {
        let repeats = |(one, twin): &(&str, &str)| {
            let original = path.replace(&format!("{twin}/"), &format!("{one}/"));
            original != *path && responses.get(&original) == Some(own)
        };
        if !ALIASED_PREFIXES.iter().any(repeats) {
            table += &format!("| `{path}` | {} |\n", own.join("; "));
        }
    }
    let sums: String = counts.iter().map(|(kind, count)| format!("| {kind} | {count} |\n")).collect();
    let page = format!(
        "{HEAD}\n## Summary\n\n| Response | Endpoints |\n|--|--|\n{sums}\n## Endpoints\n\n| Path | Responses |\n|--|--|\n{table}"
    );
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/endpoints.md");
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    assert!(unknown.is_empty(), "endpoints without a route or an error reason:\n{}", unknown.join("\n"));
    let found = std::fs::read_to_string(path).unwrap();
    let new: Vec<&str> = page.lines().filter(|line| !found.contains(line)).collect();
    assert!(
        found == page,
        "docs/reference/endpoints.md is out of date: run this test with WRITE_DOCS=1\n{}",
        new.join("\n")
    );
}

#[test]
fn less_common_endpoints() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {n}/public/antiAffinity {"bundles":{"numBundles":1}} => 204
            GET {n}/public/antiAffinity/retention => 200
            PUT {n}/public/n {"bundles":{"numBundles":1}} => 204
            PUT {t}/x => 204
            PUT {t}/p/partitions 2 => 204
            POST {n}/grantPermissionsOnTopics [{"topic":"public/n/x","role":"r","actions":["consume"]},{"topic":"public/n/none","role":"r","actions":[]}] => 404
            GET {t}/x/permissions => 200 {}
            POST {n}/grantPermissionsOnTopics [{"topic":"public/n/x","role":"r","actions":["consume"]},{"topic":"public/n/p","role":"q","actions":["produce"]}] => 204
            GET {t}/x/permissions => 200 {"r":["consume"]}
            POST {n}/revokePermissionsOnTopics [{"topic":"public/n/x","role":"r"}] => 204
            GET {t}/x/permissions => 200 {}
            GET {t}/p/permissions => 200 {"q":["produce"]}
            POST {n}/public => 405
            GET {t}/p/subscription/s/replicatedSubscriptionStatus => 404
            PUT {t}/p/subscription/s => 204
            GET {t}/p/subscription/s/replicatedSubscriptionStatus => 200 {"persistent://public/n/p-partition-0":false,"persistent://public/n/p-partition-1":false}
            POST {t}/p/subscription/s/replicatedSubscriptionStatus false => 204
            GET {n}/public/n/0x00000000_0x00000001/topicHashPositions => 412
            PUT {t}/x/subscription/s => 204
            POST /topics/persistent/public/n/x {"messages":[{"payload":"a"},{"payload":"b"}]} => 200
            POST /topics/persistent/public/n/x {"messages":[{"payload":"a"},{}]} => 400 reason: message 1: missing field `payload`
            POST /topics/persistent/public/n/x @text/plain {} => 415 reason: the body has to be JSON*
            POST /topics/persistent/public/n/x {"valueSchema":"{\"type\":\"INT8\"}","messages":[{"payload":"1"}]} => 409
            POST /topics/persistent/public/n/x {"schemaVersion":1,"messages":[]} => 404
            POST /topics/persistent/public/n/none {"messages":[]} => 404
            POST /topics/persistent/public/n/p/partitions/2 {"messages":[]} => 404
            POST /admin/v2/brokers/shutdown?maxConcurrentUnloadPerSec=1 => 501
        "#;
        fixture
            .check(&table.replace("{n}", "/admin/v2/namespaces").replace("{t}", "/admin/v2/persistent/public/n"))
            .await;
        let read = async |path: &str| {
            serde_json::from_str::<Value>(&fixture.request(&format!("GET /admin/v2/{path}")).await.1).unwrap()
        };
        let backlog = read("persistent/public/n/x/backlog").await;
        for field in
            ["/messageBacklog", "/totalMessages", "/cursorDetails/s/cursorBacklog", "/dataLedgerDetails/0/entries"]
        {
            assert_eq!(backlog.pointer(field).unwrap(), 2, "{field}");
        }
        let internal = read("persistent/public/n/x/internalStats?metadata=true").await;
        let ledger = &internal["ledgers"][0];
        assert!(ledger["metadata"].as_str().unwrap().contains("password=OMITTED, ensembles={0=[bookie:3181]}"));
        assert!(internal["cursors"]["s"]["lastLedgerSwitchTimestamp"].is_string());
        for (entry, left) in [(0, 2), (1, 1), (2, 0)] {
            let from = serde_json::json!({ "ledgerId": ledger["ledgerId"], "entryId": entry });
            let (_, found) = fixture
                .request(&format!("POST /admin/v2/persistent/public/n/x/subscription/s/analyzeBacklog {from}"))
                .await;
            assert_eq!(serde_json::from_str::<Value>(&found).unwrap()["entries"], left);
        }
        let groups = read("broker-stats/metrics").await;
        for (namespace, name) in
            [("public/n", "brk_msg_backlog"), ("public/n/persistent", "brk_ml_NumberOfMessagesInBacklog")]
        {
            let own = groups.as_array().unwrap().iter().find(|group| group["dimensions"]["namespace"] == namespace);
            assert_eq!(own.unwrap()["metrics"][name], 2);
        }
        for (query, count) in
            [("", 3), ("?topics=public/n/p", 2), ("?topics=persistent%253A%252F%252Fpublic%252Fn%252Fx", 1)]
        {
            let found = read(&format!("namespaces/public/n/0x00000000_0xffffffff/topicHashPositions{query}")).await;
            assert_eq!(found["topicHashPositions"].as_object().unwrap().len(), count, "{query}");
        }
    });
}
