//! The permissions of the console's routes, and the table of all routes in `docs/security/rights.md`.

use admin::{Extension as _, RouteDeclaration};
use authorization::{Authorization, Permission, TopicOperation};
use broker::BrokerConfig;

use super::fixture::with_brokers;
use crate::{Console, Settings};

#[test]
fn every_route_is_allowed_only_with_its_permission_and_a_role_can_ask_which() {
    let authorization = Authorization { super_users: ["root".to_owned()].into(), ..Authorization::default() };
    let config = BrokerConfig { authorization: Some(authorization), ..BrokerConfig::default() };
    with_brokers::<1>(config, Default::default(), Settings::default(), async |[fixture]| {
        let grant = r#"POST /admin/v2/namespaces/public/default/permissions/consumer ["consume"]"#;
        assert_eq!(fixture.request(grant, Some("root")).await.0, 204);
        let declared = Console::of(&fixture.admin).routes().declared();
        assert!(declared.len() > 10, "{} routes", declared.len());
        for RouteDeclaration { method, path, permission, .. } in declared {
            let allowed: &[&str] = match permission {
                Permission::Open => &["nobody", "consumer", "root"],
                Permission::Topic(TopicOperation::Produce) => &["root"],
                Permission::Namespace(_) | Permission::Topic(_) => &["consumer", "root"],
                _ => &["root"],
            };
            let path = path
                .replace("{tenant}/{namespace}", "public/default")
                .replace("{tenant}", "public")
                .replace("{domain}", "persistent")
                .replace("{role}", "other")
                .replace("{topic}", "t");
            for role in [None, Some("nobody"), Some("consumer"), Some("root")] {
                let is_allowed = role.is_some_and(|role| allowed.contains(&role));
                let (status, body) = fixture.request(&format!("{method} {path}"), role).await;
                assert_eq!(![401, 403].contains(&status), is_allowed, "{role:?}: {method} {path}: {status} {body}");
                if role.is_some() {
                    let (_, answer) = fixture.request(&format!("GET /admin/v2/allowed?{method}={path}"), role).await;
                    assert_eq!(answer, format!("[{is_allowed}]"), "{role:?}: {method} {path}");
                }
            }
        }
    });
}

/// The path of `docs/security/rights.md`. The test generates the part between the two `routes` markers.
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/security/rights.md");

#[test]
fn the_permissions_page_is_current() {
    let mut declared = Vec::new();
    with_brokers::<1>(BrokerConfig::default(), Default::default(), Settings::default(), async |[fixture]| {
        declared = fixture.admin.routes().declared();
    });
    // Both domains require the same permissions.
    declared.retain(|one| !one.path.starts_with("/admin/v2/non-persistent"));
    declared.sort_by(|a, b| (&a.path, a.method).cmp(&(&b.path, b.method)));
    let mut table = "| Method | Path | Required permission |\n|--|--|--|\n".to_owned();
    // The page says once that a GET reads a policy, and that other methods write it.
    let required = |one: &RouteDeclaration| {
        one.permission.to_string().trim_end_matches(if one.method == "GET" { " READ" } else { " WRITE" }).to_owned()
    };
    for same in declared.chunk_by(|a, b| a.path == b.path && required(a) == required(b)) {
        let methods = Vec::from_iter(same.iter().map(|one| if one.method == "*" { "any" } else { one.method }));
        table += &format!("| {} | `{}` | {} |\n", methods.join(", "), same[0].path, required(&same[0]));
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once("<!-- routes -->\n").unwrap();
    let (found, after) = rest.split_once("<!-- end of routes -->").unwrap();
    if found != table && std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(PAGE, format!("{before}<!-- routes -->\n{table}<!-- end of routes -->{after}")).unwrap();
        return;
    }
    assert!(found == table, "docs/security/rights.md is out of date: run this test with WRITE_DOCS=1");
}
