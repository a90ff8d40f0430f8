//! Authorization over HTTP: every route with six roles, and attempts to bypass the checks.

use std::collections::BTreeSet;

use authorization::{Authorization, Caller, Permission};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header;
use broker::BrokerConfig;
use broker::api::{Domain, NamespaceName, Policies, TenantInfo, TopicName};
use serde_json::json;
use tower::util::MapRequestLayer;
use tower::{Layer, ServiceExt};

use super::fixture::{Fixture, with_fixture};
use crate::permission_checks::RouteDeclaration;
use crate::{Settings, routes, trim_trailing_slash, v1_paths};

const ROLES: [&str; 6] = ["nobody", "producer", "consumer", "other-admin", "admin", "root"];

/// The prefixes of authorization errors. These errors must not reveal whether the requested object exists.
const REFUSALS: [&str; 5] = [
    "Unauthorized to validate",
    "This operation requires super-user access",
    "Don't have permission to administrate",
    "Need to authenticate",
    "Tenant does not exist",
];

/// The routes without the authentication middleware. Tests set the caller directly.
struct TestService {
    fixture: Fixture,
    router: Router,
}

fn with_authorization(test: impl AsyncFnOnce(TestService)) {
    let authorization = Authorization { super_users: BTreeSet::from(["root".to_owned()]), ..Authorization::default() };
    let config = BrokerConfig { authorization: Some(authorization), ..BrokerConfig::default() };
    with_fixture(config, Settings::default(), async |fixture| {
        let router = routes().into_router();
        test(TestService { router: router.with_state(fixture.admin.clone()), fixture }).await;
    });
}

/// Creates tenant `t` with the admin `admin` and tenant `o` with the admin `other-admin`, each with a namespace `n` and
/// a topic `x`. In `t/n`, the role `producer` may produce and the role `consumer` may consume. Existing objects are
/// kept.
async fn create_tenants(api: &TestService) {
    let broker = &api.fixture.admin.broker;
    let cluster = broker.config().cluster.clone();
    for (tenant, admin) in [("t", "admin"), ("o", "other-admin")] {
        let info = TenantInfo {
            admin_roles: Some(vec![admin.to_owned()]),
            allowed_clusters: vec![cluster.clone()],
            ..TenantInfo::default()
        };
        let _ = broker.create_tenant(tenant, info).await;
        let mut policies = Policies { replication_clusters: vec![cluster.clone()], ..Policies::default() };
        if tenant == "t" {
            let grants = json!({"namespace_auth": {"producer": ["produce"], "consumer": ["consume"]}});
            policies.rest.insert("auth_policies".to_owned(), grants);
        }
        let namespace = NamespaceName::parse(&format!("{tenant}/n")).unwrap();
        let _ = broker.create_namespace(&namespace, Some(policies)).await;
        let topic = TopicName::of(Domain::Persistent, &namespace, "x").unwrap();
        let _ = broker.create_topic(&topic).await;
    }
}

/// Sends a request that is already authenticated as `role`, or has no role, and returns the status and the reason.
async fn request_as(api: &TestService, role: Option<&str>, method: &str, path: &str, body: &str) -> (u16, String) {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::CONTENT_TYPE, "application/json")
        .extension(Caller::new(role.map(Into::into), None, None))
        .body(Body::from(body.to_owned()))
        .unwrap();
    let normalize = |request| v1_paths::translate(trim_trailing_slash(request));
    let service = MapRequestLayer::new(normalize).layer(api.router.clone());
    let answer = service.oneshot(request).await.unwrap();
    let status = answer.status().as_u16();
    let body = to_bytes(answer.into_body(), 16 << 20).await.unwrap();
    let reason = serde_json::from_slice::<serde_json::Value>(&body).ok();
    let reason = reason.and_then(|json| json["reason"].as_str().map(str::to_owned));
    (status, reason.unwrap_or_default())
}

fn is_refused(status: u16, reason: &str) -> bool {
    [401, 403, 404].contains(&status) && REFUSALS.iter().any(|refusal| reason.starts_with(refusal))
}

/// The roles that have a permission. This follows Pulsar's rules and names, independently of the code under test.
fn allowed_roles(permission: Permission) -> &'static str {
    let permission = permission.to_string();
    match permission.split_once(": ").unwrap_or((permission.as_str(), "")) {
        ("public" | "open", _) => "nobody producer consumer other-admin admin root",
        ("super-user" | "monitor" | "broker", _) | ("tenant", "LIST_TENANTS" | "CREATE_TENANT") => "root",
        ("namespace", "GET_TOPICS" | "GET_BUNDLE") | ("topic", "LOOKUP" | "GET_STATS" | "GET_METADATA") => {
            "producer consumer admin root"
        }
        ("topic", "PRODUCE") => "producer admin root",
        ("namespace", "UNSUBSCRIBE" | "CLEAR_BACKLOG")
        | (
            "topic",
            "CONSUME" | "SUBSCRIBE" | "UNSUBSCRIBE" | "GET_SUBSCRIPTIONS" | "SKIP" | "EXPIRE_MESSAGES"
            | "PEEK_MESSAGES" | "RESET_CURSOR" | "GET_BACKLOG_SIZE",
        ) => "consumer admin root",
        _ => "admin root",
    }
}

/// Replaces the placeholders in a route's path with names.
fn fill_path(path: &str) -> String {
    let names = [
        ("{tenant}", "t"),
        ("{namespace}", "n"),
        ("{topic}", "x"),
        ("{domain}", "persistent"),
        ("{number}", "1"),
        ("{ledger}", "1"),
        ("{entry}", "1"),
        ("{version}", "1"),
        ("{bundle}", "0x00000000_0xffffffff"),
        ("{*rest}", "a/b"),
    ];
    let mut path = names.iter().fold(path.to_owned(), |path, (placeholder, name)| path.replace(placeholder, name));
    while let (Some(start), Some(end)) = (path.find('{'), path.find('}')) {
        path.replace_range(start..=end, "other");
    }
    path
}

#[test]
fn every_route_is_allowed_only_with_its_permission() {
    with_authorization(async |api| {
        let declared = routes().declared();
        let (non_persistent, declared): (Vec<_>, Vec<_>) =
            declared.into_iter().partition(|one| one.path.starts_with("/admin/v2/non-persistent"));
        assert!(declared.len() > 250, "{} routes", declared.len());
        for RouteDeclaration { method, path, permission, .. } in non_persistent {
            let path = path.replace("non-persistent", "persistent");
            let same =
                |one: &&RouteDeclaration| one.method == method && one.path == path && one.permission == permission;
            assert!(
                declared.iter().any(|one| same(&one)),
                "{method} {path} requires a different permission for non-persistent topics"
            );
        }
        let (mut wrong, mut is_whole) = (Vec::new(), false);
        for RouteDeclaration { method, path, permission, .. } in declared {
            let methods: &[&str] = if method == "*" { &["GET", "PUT", "POST", "DELETE"] } else { &[method] };
            for (method, role) in methods.iter().flat_map(|method| ROLES.map(|role| (*method, role))) {
                if !is_whole {
                    create_tenants(&api).await;
                }
                let path = fill_path(&path);
                let (status, reason) = request_as(&api, Some(role), method, &path, "").await;
                let is_allowed = allowed_roles(permission).split(' ').any(|one| one == role);
                is_whole = !is_allowed || method != "DELETE";
                if is_refused(status, &reason) == is_allowed {
                    wrong.push(format!("{role}: {method} {path} ({permission}): {status} {reason}"));
                }
            }
            let (status, reason) = request_as(&api, None, methods[0], &fill_path(&path), "").await;
            if (permission == Permission::Public) == is_refused(status, &reason) {
                wrong.push(format!("without a role: {} {path} ({permission}): {status} {reason}", methods[0]));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    });
}

/// Asks which of the requests in `query` the role may send.
async fn allowed(api: &TestService, role: &str, query: &str) -> String {
    let request = Request::builder().uri(format!("/admin/v2/allowed?{query}"));
    let request = request.extension(Caller::new(Some(role.into()), None, None)).body(Body::empty()).unwrap();
    let answer = api.router.clone().oneshot(request).await.unwrap();
    String::from_utf8(to_bytes(answer.into_body(), 1 << 20).await.unwrap().to_vec()).unwrap()
}

#[test]
fn a_role_learns_which_requests_it_may_send_without_sending_them() {
    with_authorization(async |api| {
        create_tenants(&api).await;
        for RouteDeclaration { method, path, permission, .. } in routes().declared() {
            let question = format!("{}={}", method.replace('*', "GET"), fill_path(&path));
            for role in ROLES {
                let expected = allowed_roles(permission).split(' ').any(|one| one == role);
                assert_eq!(allowed(&api, role, &question).await, format!("[{expected}]"), "{role}: {question}");
            }
        }
        let too_many = ["GET=/admin/v2/tenants"; 51].join("&");
        let table = format!(
            "
            root GET /admin/v2/persistent/t/n/x/stats => 200
            admin POST /admin/v2/namespaces/t/n/permissions/subscription/reserved [\"other\"] => 204
            root GET /admin/v2/allowed?GET=/nowhere => 400 `GET /nowhere` is not a request
            root GET /admin/v2/allowed?PUT=/admin/v2/allowed => 400 `PUT /admin/v2/allowed` is not a request
            root GET /admin/v2/allowed?GET=/a%20b => 400 `GET /a b` is not a request
            root GET /admin/v2/allowed?GET=/admin/v2/tenants/a%252Fb => 412 Tenant name is not valid
            root GET /admin/v2/allowed?{too_many} => 400 ask about at most 50
            "
        );
        check(&api, &table).await;
        let remove = |tenant, name| format!("DELETE=/admin/v2/persistent/{tenant}/n/x/subscription/{name}");
        let questions = [remove("t", "s"), remove("t", "reserved"), remove("o", "s"), remove("none", "s")].join("&");
        assert_eq!(allowed(&api, "consumer", &questions).await, "[true,false,false,false]");
    });
}

/// Runs a table with one request per line: `role METHOD path [body] => status reason…`.
async fn check(api: &TestService, table: &str) {
    for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (request, expected) = line.split_once(" => ").unwrap();
        let mut words = request.splitn(4, ' ');
        let mut word = || words.next().unwrap_or_default();
        let (role, method, path, body) = (word(), word(), word(), word());
        let (status, reason) = request_as(api, Some(role), method, path, body).await;
        let got = format!("{status} {reason}");
        assert!(got.starts_with(expected), "{request}\n    expected {expected}\n    got      {got}");
    }
}

#[test]
fn authorization_cannot_be_bypassed() {
    with_authorization(async |api| {
        create_tenants(&api).await;
        check(
            &api,
            "
            nobody GET /admin/v2/persistent/t/n/x/stats => 401 Unauthorized to validateTopicOperation for operation [GET_STATS] on topic [persistent://t/n/x]
            nobody GET /admin/v2/persistent/t/n/none/stats => 401 Unauthorized to validateTopicOperation for operation [GET_STATS] on topic [persistent://t/n/none]
            producer GET /admin/v2/persistent/t/n/x/stats => 200
            producer GET /admin/v2/persistent/t/n/none/stats => 404
            nobody HEAD /admin/v2/persistent/t/n/x/stats => 401
            nobody OPTIONS /admin/v2/persistent/t/n/x/stats => 405
            nobody GET /admin/v2/persistent/t/n/x/stats/ => 401
            nobody GET /admin/v2/persistent/%74/n/x/stats => 401
            nobody GET /admin/v2/persistent/t/%6E/%78/stats => 401
            nobody GET /admin/v2/persistent/t%2Fn/x/stats => 403
            other-admin GET /admin/v2/persistent/o%2Ft/n/x/stats => 404
            other-admin GET /admin/v2/persistent/o/n%2Ft/x/stats => 404
            other-admin GET /admin/v2/persistent/o/..%2Ft%2Fn/x/stats => 412
            nobody GET /admin/persistent/t/standalone/n/x/stats => 401
            other-admin GET /admin/persistent/t/standalone/n/x/stats => 401
            other-admin DELETE /admin/persistent/t/standalone/n/x => 403
            other-admin GET /admin/namespaces/t => 401
            other-admin GET /admin/namespaces/t/standalone => 401
            other-admin GET /admin/properties/t => 401
            other-admin DELETE /admin/properties/t/ => 401
            other-admin GET /admin/v2/namespaces/t/n => 403 Unauthorized to validateNamespacePolicyOperation for operation [READ] on namespace [t/n] on policy [ALL]
            other-admin PUT /admin/v2/namespaces/t/m => 401 Unauthorized to validateTenantOperation
            other-admin POST /admin/v2/namespaces/t/n/permissions/me [\"produce\"] => 403
            producer POST /admin/v2/namespaces/t/n/permissions/producer [\"consume\"] => 403
            other-admin GET /admin/v2/tenants/t%2Fn => 412
            nobody GET /lookup/v2/topic/persistent/t/n/x => 401
            nobody GET /lookup/v2/destination/persistent/t/standalone/n/x => 401
            consumer GET /lookup/v2/topic/persistent/t/n/x => 200
            nobody GET /admin/v2/schemas/t/n/x/schema => 401
            nobody GET /admin/v2/persistent/none/n/x/stats => 404 Tenant does not exist
            nobody GET /admin/v2/tenants/none => 401
            nobody GET /admin/v2/namespaces/none => 404 Tenant does not exist
            nobody GET /admin/v2/brokers/configuration/runtime => 401
            other-admin POST /admin/v2/namespaces/grantPermissionsOnTopics [{\"topic\":\"t/n/x\",\"role\":\"r\",\"actions\":[]}] => 401
            producer POST /admin/v2/namespaces/revokePermissionsOnTopics [{\"topic\":\"t/n/none\",\"role\":\"r\"}] => 401
            other-admin POST /admin/v2/namespaces/revokePermissionsOnTopics [{\"topic\":\"o/n/x\",\"role\":\"r\"},{\"topic\":\"t/n/x\",\"role\":\"r\"}] => 400
            admin POST /admin/v2/namespaces/revokePermissionsOnTopics [{\"topic\":\"t/n/x\",\"role\":\"r\"}] => 204
            producer POST /topics/persistent/t/n/__change_events => 401
            nobody GET /status.html => 200
            nobody GET /metrics/ => 401
            producer PUT /admin/v2/persistent/t/n/y => 403 Unauthorized to validateNamespaceOperation for operation [CREATE_TOPIC]
            producer DELETE /admin/v2/persistent/t/n/x/truncate => 401
            consumer DELETE /admin/v2/persistent/t/n/__change_events/subscription/s => 401
            consumer POST /admin/v2/persistent/t/n/x/subscription/s/skip_all => 404
            ",
        )
        .await;
    });
}

#[test]
fn grants_apply_immediately_also_to_partitions_until_revoked() {
    with_authorization(async |api| {
        create_tenants(&api).await;
        check(
            &api,
            "
            admin PUT /admin/v2/persistent/t/n/p/partitions 2 => 204
            nobody GET /admin/v2/persistent/t/n/p-partition-0/stats => 401
            admin POST /admin/v2/persistent/t/n/p/permissions/nobody [\"consume\"] => 204
            nobody GET /admin/v2/persistent/t/n/p-partition-0/subscriptions => 200
            nobody GET /admin/v2/persistent/t/n/p/partitions => 200
            nobody GET /admin/v2/persistent/t/n/x/partitions => 401
            admin DELETE /admin/v2/persistent/t/n/p/permissions/nobody => 204
            nobody GET /admin/v2/persistent/t/n/p/partitions => 401
            admin POST /admin/v2/namespaces/t/n/permissions/subscription/s [\"consumer\"] => 204
            admin POST /admin/v2/namespaces/t/n/permissions/second [\"consume\"] => 204
            second POST /admin/v2/persistent/t/n/x/subscription/s/skip_all => 401
            second POST /admin/v2/persistent/t/n/x/subscription/s2/skip_all => 404
            admin POST /admin/v2/namespaces/t/n/subscriptionAuthMode \"Prefix\" => 204
            second POST /admin/v2/persistent/t/n/x/subscription/s2/skip_all => 401
            second POST /admin/v2/persistent/t/n/x/subscription/second-2/skip_all => 404
            root POST /admin/v2/tenants/t {\"adminRoles\":[\"second\"],\"allowedClusters\":[\"standalone\"]} => 204
            admin GET /admin/v2/namespaces/t/n => 403
            second GET /admin/v2/namespaces/t/n => 200
            ",
        )
        .await;
    });
}
