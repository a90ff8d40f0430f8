//! Paths of the V1 admin API, whose namespace names contain a cluster: `tenant/cluster/namespace`.
//!
//! They are translated to V2 paths here, so that no other module needs to know them. The cluster and the namespace
//! become one path segment with an escaped slash between them, so V1 names use the same routes as all other names.

use axum::extract::Request;
use axum::http::Uri;

use crate::redirect::UntranslatedUri;

/// Pairs of a V1 pattern and its V2 pattern. `{}` matches one segment, and a final `*` matches the rest of the path.
/// The first match wins.
const PATHS: &[(&str, &str)] = &[
    ("/admin/brokers*", "/admin/v2/brokers*"),
    ("/admin/broker-stats/destinations", "/admin/v2/broker-stats/topics"),
    ("/admin/broker-stats*", "/admin/v2/broker-stats*"),
    ("/admin/clusters*", "/admin/v2/clusters*"),
    ("/admin/properties*", "/admin/v2/tenants*"),
    ("/admin/functions*", "/admin/v2/functions*"),
    ("/admin/namespaces/{}", "/admin/v2/namespaces/{}"),
    ("/admin/namespaces/{}/antiAffinity/{}", "/admin/v2/namespaces/{}/antiAffinity/{}"),
    ("/admin/namespaces/{}/{}/{}/destinations", "/admin/v2/namespaces/{}/{}%2F{}/topics"),
    ("/admin/namespaces/{}/{}/{}/policy", "/admin/v2/namespaces/{}/{}%2F{}"),
    ("/admin/namespaces/{}/{}/{}*", "/admin/v2/namespaces/{}/{}%2F{}*"),
    ("/admin/persistent/{}/{}/{}*", "/admin/v2/persistent/{}/{}%2F{}*"),
    ("/admin/non-persistent/{}/{}/{}*", "/admin/v2/non-persistent/{}/{}%2F{}*"),
    ("/admin/schemas/{}/{}/{}*", "/admin/v2/schemas/{}/{}%2F{}*"),
    ("/admin/resource-quotas/{}/{}/{}*", "/admin/v2/resource-quotas/{}/{}%2F{}*"),
    ("/admin/proxy-stats/{}", "/admin/v2/proxy-stats/{}"),
    ("/admin/proxy-stats/{}/{}/{}*", "/admin/v2/proxy-stats/persistent/{}/{}%2F{}*"),
    // The name of a segment has an escaped slash too.
    ("/admin/v2/segment/{}/{}/{}*", "/admin/v2/persistent/{}/{}/{}*"),
    ("/lookup/v2/destination/{}/{}/{}/{}*", "/lookup/v2/topic/{}/{}/{}%2F{}*"),
    ("/ws/producer/{}/{}/{}/{}*", "/ws/v2/producer/{}/{}/{}%2F{}*"),
    ("/ws/consumer/{}/{}/{}/{}*", "/ws/v2/consumer/{}/{}/{}%2F{}*"),
    ("/ws/reader/{}/{}/{}/{}*", "/ws/v2/reader/{}/{}/{}%2F{}*"),
];

/// Rewrites a V1 path to its V2 equivalent, and keeps the request's URI as an [`UntranslatedUri`] extension. Other
/// requests are unchanged.
pub(crate) fn translate(mut request: Request) -> Request {
    let Some(mut path_and_query) =
        PATHS.iter().find_map(|(old, new)| Some(fill(new, &match_pattern(old, request.uri().path())?)))
    else {
        return request;
    };
    if let Some(query) = request.uri().query() {
        path_and_query = format!("{path_and_query}?{query}");
    }
    let mut parts = request.uri().clone().into_parts();
    // The path is built from segments of a valid path, so it is valid.
    parts.path_and_query = path_and_query.parse().ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        let untranslated = std::mem::replace(request.uri_mut(), uri);
        request.extensions_mut().insert(UntranslatedUri(untranslated));
    }
    request
}

/// The parts of `path` that match each `{}` and the `*` of the pattern. `None` if the path does not match.
fn match_pattern<'p>(pattern: &str, path: &'p str) -> Option<Vec<&'p str>> {
    let (pattern, is_open) = pattern.strip_suffix('*').map_or((pattern, false), |pattern| (pattern, true));
    let mut between = pattern.split("{}");
    let mut rest = path.strip_prefix(between.next()?)?;
    let mut found = Vec::new();
    for text in between {
        let (part, after) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if part.is_empty() {
            return None;
        }
        found.push(part);
        rest = after.strip_prefix(text)?;
    }
    if is_open {
        found.push(rest);
    }
    let ends_here = rest.is_empty() || is_open && rest.starts_with('/');
    ends_here.then_some(found)
}

fn fill(pattern: &str, found: &[&str]) -> String {
    let texts = pattern.trim_end_matches('*').split("{}");
    let mut found = found.iter().copied();
    texts.flat_map(|text| [text, found.next().unwrap_or_default()]).collect()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn v1_paths_are_translated_to_v2() {
        for (v1, v2) in [
            ("/admin/properties", "/admin/v2/tenants"),
            ("/admin/properties/p?force=true", "/admin/v2/tenants/p?force=true"),
            ("/admin/propertiesx", "/admin/propertiesx"),
            ("/admin/namespaces/p", "/admin/v2/namespaces/p"),
            ("/admin/namespaces/p/c", "/admin/namespaces/p/c"),
            ("/admin/namespaces/p/c/n", "/admin/v2/namespaces/p/c%2Fn"),
            ("/admin/namespaces/p/c/n/destinations", "/admin/v2/namespaces/p/c%2Fn/topics"),
            ("/admin/namespaces/p/c/n/0x0_0x1/unload", "/admin/v2/namespaces/p/c%2Fn/0x0_0x1/unload"),
            ("/admin/persistent/p/c/n", "/admin/v2/persistent/p/c%2Fn"),
            ("/admin/persistent/p/c/n/a%2Fb/stats?x=1", "/admin/v2/persistent/p/c%2Fn/a%2Fb/stats?x=1"),
            ("/admin/persistent/p//n/t", "/admin/persistent/p//n/t"),
            ("/admin/broker-stats/destinations", "/admin/v2/broker-stats/topics"),
            ("/lookup/v2/destination/persistent/p/c/n/t/bundle", "/lookup/v2/topic/persistent/p/c%2Fn/t/bundle"),
            ("/admin/v2/persistent/p/n/t", "/admin/v2/persistent/p/n/t"),
        ] {
            let request = translate(Request::builder().uri(v1).body(Body::empty()).unwrap());
            assert_eq!(request.uri().to_string(), v2);
            let asked = request.extensions().get::<UntranslatedUri>().map(|UntranslatedUri(uri)| uri.to_string());
            assert_eq!(asked.as_deref(), (v1 != v2).then_some(v1));
        }
    }
}
