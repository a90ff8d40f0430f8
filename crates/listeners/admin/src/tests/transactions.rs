//! The transaction endpoints. `tests/e2e/java` checks that Pulsar's client understands the responses.

use authorization::{Authorization, Caller};
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use broker::api::{CoordinatorRequest, Participant, TenantInfo, TransactionOwner};
use broker::{BrokerConfig, TransactionsConfig};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::fixture::with_fixture;
use crate::Settings;
use crate::transactions::ROOT;

#[test]
fn a_transaction_is_inspected_and_aborted() {
    let config =
        BrokerConfig { transactions: Some(TransactionsConfig { max_active: None }), ..BrokerConfig::default() };
    with_fixture(config, Settings::default(), async |fixture| {
        let broker = &fixture.admin.broker;
        broker.transactions().connect_coordinator(0).await.unwrap();
        let id = broker
            .transactions()
            .ask_coordinator(0, CoordinatorRequest::Begin { ttl_ms: 600_000, owner: None })
            .await
            .unwrap();
        let participants = ["x", "never-made"].map(|name| Participant::Topic(name.into())).into();
        let join = CoordinatorRequest::Join { id, caller: TransactionOwner::Unrestricted, participants };
        broker.transactions().ask_coordinator(0, join).await.unwrap();
        let table = r#"
            GET {t}/transactionBufferStats/{x} => 404
            PUT /admin/v2/persistent/{x} => 204
            GET {t}/transactionBufferStats/{x} => 200
            GET {t}/transactionBufferInternalStats/{x} => 404
            GET {t}/pendingAckStats/{x}/s => 404
            PUT /admin/v2/persistent/{x}/subscription/s => 204
            GET {t}/pendingAckStats/{x}/s => 200
            GET {t}/pendingAckInternalStats/{x}/s => 404
            GET {t}/positionStatsInPendingAck/{x}/s/1/1 => 200 {"state":"PendingAckNotReady"}
            GET {t}/coordinatorStats?coordinatorId=1 => 404 reason: there is no coordinator 1
            GET {t}/coordinatorInternalStats/0?metadata=true => 200
            GET {t}/slowTransactions/600000 => 200 {}
            GET {t}/transactionMetadata/0/0 => 200
            GET {t}/transactionMetadata/0/1 => 404
            GET {t}/transactionMetadata/0/one => 400
            POST {t}/abortTransaction/0/1 => 404
            POST {t}/abortTransaction/0/0 => 204
            GET {t}/transactionMetadata/0/0 => 404
            POST {t}/transactionCoordinator/replicas 1 => 406
            POST {t}/transactionCoordinator/replicas -1 => 406
            POST {t}/transactionCoordinator/replicas => 400
            POST {t}/transactionCoordinator/replicas 2 => 204
            GET {t}/coordinatorStats?coordinatorId=1 => 200
        "#;
        fixture.check(&table.replace("{t}", ROOT).replace("{x}", "public/default/x")).await;
    });
}

#[test]
fn transaction_metadata_shows_only_the_topics_the_caller_may_see() {
    let config = BrokerConfig {
        transactions: Some(TransactionsConfig { max_active: None }),
        authorization: Some(Authorization { super_users: ["root".to_owned()].into(), ..Authorization::default() }),
        ..BrokerConfig::default()
    };
    with_fixture(config, Settings::default(), async |fixture| {
        let broker = &fixture.admin.broker;
        let (admin_roles, allowed_clusters) = (Some(vec!["admin".to_owned()]), vec![broker.config().cluster.clone()]);
        broker.create_tenant("t", TenantInfo { admin_roles, allowed_clusters, ..TenantInfo::default() }).await.unwrap();
        broker.transactions().connect_coordinator(0).await.unwrap();
        let begin = CoordinatorRequest::Begin { ttl_ms: 600_000, owner: Some("owner".into()) };
        let id = broker.transactions().ask_coordinator(0, begin).await.unwrap();
        let participants = ["t/n/x", "y"].map(|name| Participant::Topic(name.into())).into();
        let join = CoordinatorRequest::Join { id, caller: TransactionOwner::Unrestricted, participants };
        broker.transactions().ask_coordinator(0, join).await.unwrap();
        for (role, expected) in [
            ("root", json!(["owner", { "t/n/x": {}, "y": {} }])),
            ("admin", json!([null, { "t/n/x": {} }])),
            ("owner", json!(["owner", {}])),
        ] {
            let request = Request::get(format!("{ROOT}/transactionMetadata/0/0")).extension(Caller::new(
                Some(role.into()),
                None,
                None,
            ));
            let router = crate::routes().into_router().with_state(fixture.admin.clone());
            let answer = router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
            let shown: Value = serde_json::from_slice(&to_bytes(answer.into_body(), 1 << 20).await.unwrap()).unwrap();
            assert_eq!(json!([shown["owner"], shown["producedPartitions"]]), expected, "{role}");
        }
    });
}
