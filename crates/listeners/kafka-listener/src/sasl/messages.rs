//! Parses the tokens of PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628). Errors never quote a token.

use std::borrow::Cow;

/// Separates a tenant from the token in Kafka-on-Pulsar's OAUTHBEARER client.
const TENANT_SEPARATOR: &str = "__with_tenant_";

/// Credentials for one of Pulsar's authentication providers.
#[derive(PartialEq, Eq)]
pub(crate) struct Credentials<'a> {
    pub(crate) method: &'static str,
    pub(crate) data: Cow<'a, str>,
    /// The `tenant` or `tenant/namespace` in which the client's short topic names lie.
    pub(crate) namespace: Option<&'a str>,
}

/// As in Kafka-on-Pulsar, the password may be `token:<JWT>` or `basic:<user>:<password>`, and the user name then selects
/// a namespace. Anything else is a user and a password.
pub(crate) fn plain(token: &[u8]) -> Result<Credentials<'_>, &'static str> {
    let parts: Vec<&str> = str::from_utf8(token).map_err(|_| "the token is not UTF-8")?.splitn(4, '\0').collect();
    let [on_behalf_of, user, password] = parts[..] else { return Err("the token does not have three parts") };
    if !on_behalf_of.is_empty() && on_behalf_of != user {
        return Err("the client asks to act as another user");
    }
    Ok(match password.split_once(':') {
        Some(("token", data)) => Credentials { method: "token", data: data.into(), namespace: Some(user) },
        Some(("basic", data)) => Credentials { method: "basic", data: data.into(), namespace: Some(user) },
        _ if user.contains(':') => return Err("the user name contains a colon"),
        _ => Credentials { method: "basic", data: format!("{user}:{password}").into(), namespace: None },
    })
}

pub(crate) fn oauth_bearer(token: &[u8]) -> Result<Credentials<'_>, &'static str> {
    let mut parts = str::from_utf8(token).map_err(|_| "the token is not UTF-8")?.split('\x01');
    if !parts.next().is_some_and(|header| header.starts_with("n,") || header.starts_with("y,")) {
        return Err("the token has no GS2 header");
    }
    let value = parts.find_map(|pair| pair.strip_prefix("auth=")).ok_or("the token has no `auth`")?;
    let (_, bearer) = value
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .ok_or("the scheme is not Bearer")?;
    let (namespace, data) = match bearer.trim().split_once(TENANT_SEPARATOR) {
        Some((tenant, data)) => (Some(tenant), data),
        None => (None, bearer.trim()),
    };
    Ok(Credentials { method: "token", data: data.into(), namespace })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(parsed: Result<Credentials<'_>, &str>) -> Option<String> {
        parsed.ok().map(|found| format!("{} {} {}", found.method, found.data, found.namespace.unwrap_or("-")))
    }

    #[test]
    fn plain_tokens() {
        for (token, expected) in [
            ("\0a/b\0token:x.y.z", Some("token x.y.z a/b")),
            ("a\0a\0basic:joe:se:cret", Some("basic joe:se:cret a")),
            ("\0joe\0se:cret", Some("basic joe:se:cret -")),
            ("\0joe:se\0cret", None),
            ("admin\0joe\0secret", None),
            ("\0joe", None),
            ("\0joe\0secret\0", None),
        ] {
            assert_eq!(shown(plain(token.as_bytes())).as_deref(), expected, "{token:?}");
        }
    }

    #[test]
    fn oauth_bearer_tokens() {
        for (token, expected) in [
            ("n,,\x01auth=Bearer x.y.z\x01\x01", Some("token x.y.z -")),
            ("n,a=joe,\x01host=h\x01auth=bearer a__with_tenant_x\x01k=v\x01\x01", Some("token x a")),
            ("n,,\x01auth=Basic x\x01\x01", None),
            ("\x01", None),
        ] {
            assert_eq!(shown(oauth_bearer(token.as_bytes())).as_deref(), expected, "{token:?}");
        }
    }
}
