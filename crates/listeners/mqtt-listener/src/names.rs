//! How MQTT's topic names and filters map to topics, as in MQTT-on-Pulsar.
//!
//! A name is a *path* in a [`Scope`]: `a/b` is `a%2Fb` in the default namespace, and `persistent://t/ns/a/b` is `a%2Fb`
//! in `t/ns`. A filter never reaches beyond its scope.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use broker::api::{Domain, NamespaceName, TopicName, is_system};
use mqtt_proto::{Reason, SubscribeOptions, topic};
use pulsar_proto::topic_name::{decode_form, encode_form};

use crate::acl::Readable;
use crate::router::Grants;

const MAX_PATH_BYTES: usize = 1024;
const MAX_LEVELS: usize = 128;

/// The longest name of a client or a shared subscription, which become the names of Pulsar subscriptions.
pub(crate) const MAX_NAME_BYTES: usize = 256;

/// A filter that has inherited more than this gets all that it matches since the oldest of them.
const MAX_INHERITED: usize = 32;

/// The persistent or the non-persistent topics of one namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scope {
    pub domain: Domain,
    pub namespace: NamespaceName,
}

/// A valid topic filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Filter {
    text: String,
    pub(crate) scope: Scope,
    /// The name of a shared subscription.
    pub(crate) group: Option<Arc<str>>,
    /// Where the scope begins in `text`, and where the path does.
    scope_at: usize,
    path_at: usize,
}

/// A filter of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subscription {
    pub(crate) filter: Filter,
    /// The QoS is the granted one.
    pub(crate) options: SubscribeOptions,
    pub(crate) identifier: Option<u32>,
    /// When the session first had this filter, in Unix milliseconds. It gets all messages of topics created since.
    /// A later filter of a session has a greater one.
    pub(crate) since_ms: u64,
    /// The keeper of the session's partition collects its messages.
    pub(crate) is_routed: bool,
    /// It has a meaning only if `is_routed` is set.
    pub(crate) grants: Grants,
    /// The names whose earlier messages a routed filter gets too, because an older one had them until it was removed.
    pub(crate) inherited: Box<[Inherited]>,
    /// What the ACL allows it, or has allowed it lately. See `session::acl_changes`.
    pub(crate) readable: Readable,
}

/// The names that match a filter's path, which its session has had without interruption since a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inherited {
    pub(crate) path: String,
    pub(crate) since_ms: u64,
}

impl Subscription {
    /// Returns one that is not routed, and keeps all that its filter matches.
    pub(crate) fn new(filter: Filter, options: SubscribeOptions, since_ms: u64) -> Subscription {
        let (identifier, is_routed, inherited, readable) = Default::default();
        Subscription {
            filter,
            options,
            identifier,
            since_ms,
            is_routed,
            grants: Grants::Namespace,
            inherited,
            readable,
        }
    }

    /// Whether a message that the filter matches is due to it, if it was routed in this generation of the filters.
    pub(crate) fn was_subscribed(&self, path: &str, generation: u64) -> bool {
        self.since_ms <= generation
            || self.inherited.iter().any(|one| one.since_ms <= generation && matches(&one.path, path))
    }

    /// Since when it has any of its names.
    pub(crate) fn oldest_ms(&self) -> u64 {
        self.inherited.iter().map(|one| one.since_ms).fold(self.since_ms, u64::min)
    }

    /// Returns this subscription with the waiting messages of one that is removed, unless it gets none of them.
    pub(crate) fn inherit(&self, removed: &Subscription) -> Option<Subscription> {
        let (own, mut all) = (self.filter.path(), self.inherited.to_vec());
        let earlier = removed.inherited.iter().map(|one| (&*one.path, one.since_ms));
        for (path, since_ms) in earlier.chain([(removed.filter.path(), removed.since_ms)]) {
            let is_earlier = since_ms < self.since_ms && removed.filter.scope == self.filter.scope;
            let Some(path) = is_earlier.then(|| intersection(own, path)).flatten() else { continue };
            if !all.iter().any(|one| one.path == path && one.since_ms <= since_ms) {
                all.retain(|one| one.path != path);
                all.push(Inherited { path, since_ms });
            }
        }
        if all.len() > MAX_INHERITED {
            all = vec![Inherited { path: own.to_owned(), since_ms: self.oldest_ms().min(removed.oldest_ms()) }];
        }
        (all != *self.inherited).then(|| {
            let mut heir = Subscription { inherited: all.into(), ..self.clone() };
            heir.grants.add(&removed.grants);
            heir
        })
    }
}

/// Returns the path of a filter for the names that match both of these, unless there are none.
fn intersection(one: &str, other: &str) -> Option<String> {
    let is_hidden =
        |path: &str, from: &str| (path.starts_with('$') || path.starts_with("__")) && from.starts_with(['+', '#']);
    if is_hidden(one, other) || is_hidden(other, one) {
        return None;
    }
    let (mut one, mut other, mut levels) = (one.split('/'), other.split('/'), Vec::new());
    loop {
        match (one.next(), other.next()) {
            (Some("#"), level) => break levels.extend(level.into_iter().chain(other)),
            (level, Some("#")) => break levels.extend(level.into_iter().chain(one)),
            (None, None) => break,
            (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
            (Some(level), Some(same)) if level == same => levels.push(level),
            _ => return None,
        }
    }
    Some(levels.join("/"))
}

impl Scope {
    /// Splits a name or a filter into its scope and its path. `self` is the default scope.
    pub(crate) fn split<'a>(&self, text: &'a str) -> Option<(Scope, &'a str)> {
        let (scope, path) = Scope::strip(text).unwrap_or_else(|| Some((self.clone(), text)))?;
        is_within_limits(path).then_some((scope, path))
    }

    /// Returns the name that means in the scope `other` what `name` means in this one.
    pub(crate) fn name_in<'a>(&self, other: &Scope, name: &'a str) -> Cow<'a, str> {
        if self == other || Scope::strip(name).is_some() { name.into() } else { format!("{self}{name}").into() }
    }

    /// The inverse of `Display`.
    pub(crate) fn parse(text: &str) -> Option<Scope> {
        Scope::strip(text)?.filter(|(_, path)| path.is_empty()).map(|(scope, _)| scope)
    }

    /// Returns the topic with this path, unless it is one of the brokers' own.
    pub(crate) fn topic(&self, path: &str) -> Option<TopicName> {
        // Otherwise `a-partition-0` would be a part of `a`.
        let local = encode_form(path).replace("-partition-", "%2Dpartition%2D");
        TopicName::of(self.domain, &self.namespace, &local).ok().filter(|topic| !is_system(topic))
    }

    /// Returns `None` if `text` names no scope, and `Some(None)` if it names an invalid one.
    pub(crate) fn strip(text: &str) -> Option<Option<(Scope, &str)>> {
        let (domain, rest) = text.split_once("://")?;
        let domain = domain.parse().ok()?;
        Some(rest.match_indices('/').nth(1).and_then(|(at, _)| {
            let namespace = NamespaceName::parse(&rest[..at]).ok()?;
            Some((Scope { domain, namespace }, &rest[at + 1..]))
        }))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}/", self.domain.as_str(), self.namespace)
    }
}

pub(crate) fn is_within_limits(path: &str) -> bool {
    (1..=MAX_PATH_BYTES).contains(&path.len()) && (path.len() < MAX_LEVELS || path.split('/').count() <= MAX_LEVELS)
}

/// Returns the path of a topic or partition, unless no MQTT client can be sent it.
pub(crate) fn path_of(topic: &TopicName) -> Option<String> {
    let base = topic.partitioned_topic();
    let path = decode_form(base.local_name())?;
    (topic::is_valid_name(&path) && path.len() <= MAX_PATH_BYTES && !is_system(topic)).then(|| path.into_owned())
}

/// Whether a name is one of those in which MQTT servers report on themselves. No client may publish under it,
/// except where the bridges of mosquitto report their state.
pub(crate) fn is_reserved(name: &str) -> bool {
    let path = if name.contains('$') { Scope::strip(name).flatten().map_or(name, |(_, path)| path) } else { "" };
    path.strip_prefix("$SYS").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        && !topic::matches("$SYS/broker/connection/+/state", path)
}

/// Whether a topic's path has several levels. Clients of other protocols rarely have such topics.
pub(crate) fn has_levels(topic: &TopicName) -> bool {
    topic.local_name().contains("%2F")
}

impl Filter {
    pub(crate) fn parse(text: String, default: &Scope) -> Result<Filter, Reason> {
        let (group, rest) = match text.strip_prefix("$share/") {
            None => (None, text.as_str()),
            Some(shared) => {
                let is_valid = |group: &str| topic::is_valid_name(group) && group.len() <= MAX_NAME_BYTES;
                let (group, rest) =
                    shared.split_once('/').filter(|(group, _)| is_valid(group)).ok_or(Reason::INVALID_FILTER)?;
                (Some(group.into()), rest)
            }
        };
        let (scope, path) =
            default.split(rest).filter(|(_, path)| topic::is_valid_filter(path)).ok_or(Reason::INVALID_FILTER)?;
        if scope.domain == Domain::NonPersistent && topic::has_wildcard(path) {
            return Err(Reason::WILDCARDS_NOT_SUPPORTED);
        }
        let (scope_at, path_at) = (text.len() - rest.len(), text.len() - path.len());
        Ok(Filter { text, scope, group, scope_at, path_at })
    }

    /// The filter as the client wrote it.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn path(&self) -> &str {
        &self.text[self.path_at..]
    }

    pub(crate) fn has_wildcard(&self) -> bool {
        topic::has_wildcard(self.path())
    }

    pub(crate) fn begins_with_wildcard(&self) -> bool {
        self.path().starts_with(['+', '#'])
    }

    /// Whether the router can serve the filter.
    pub(crate) fn is_routable(&self) -> bool {
        self.group.is_none() && self.scope.domain == Domain::Persistent
    }

    /// Returns the name under which this filter's messages of a path are delivered.
    pub(crate) fn name_of(&self, path: &str) -> String {
        [&self.text[self.scope_at..self.path_at], path].concat()
    }
}

/// Whether the path of a filter matches that of a topic. Names that begin with `__` are hidden from a leading wildcard,
/// like those that begin with `$`.
pub(crate) fn matches(filter: &str, path: &str) -> bool {
    topic::matches(filter, path) && !(path.starts_with("__") && filter.starts_with(['+', '#']))
}

#[cfg(test)]
pub(crate) fn default_scope() -> Scope {
    Scope::parse("persistent://public/default/").unwrap()
}

/// Returns all filters of up to three levels from a small alphabet, and the names that tell them apart.
#[cfg(test)]
pub(crate) fn all_filters() -> (Vec<String>, Vec<String>) {
    let paths = |levels: &[&str], depth| {
        let first = Vec::from_iter(levels.iter().map(ToString::to_string));
        let longer = |paths: &Vec<String>| {
            Some(paths.iter().flat_map(|path| levels.iter().map(move |level| format!("{path}/{level}"))).collect())
        };
        let all = std::iter::successors(Some(first), longer).take(depth).flatten();
        all.filter(|path| topic::is_valid_filter(path)).collect::<Vec<_>>()
    };
    (paths(&["a", "b", "+", "#"], 3), paths(&["a", "b", "c"], 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_map_to_topics_and_back() {
        for (name, expected) in [
            ("a/b", Some("persistent://public/default/a%2Fb")),
            ("/a b", Some("persistent://public/default/%2Fa+b")),
            ("http://a", Some("persistent://public/default/http%3A%2F%2Fa")),
            ("a-partition-0", Some("persistent://public/default/a%2Dpartition%2D0")),
            ("persistent://t/ns/a/b", Some("persistent://t/ns/a%2Fb")),
            ("non-persistent://t/ns/../x", Some("non-persistent://t/ns/..%2Fx")),
            ("persistent://t/ns/", None),
            ("persistent://t/a", None),
            ("persistent://public/__mqtt/__system_log_sessions", None),
            ("__change_events", None),
        ] {
            let found = default_scope().split(name).and_then(|(scope, path)| Some((scope.topic(path)?, path)));
            assert_eq!(found.as_ref().map(|(topic, _)| topic.as_str()), expected, "{name}");
            if let Some((topic, path)) = found {
                assert_eq!(path_of(&topic.partition(3)).as_deref(), Some(path));
            }
        }
    }

    #[test]
    fn an_intersection_matches_what_both_filters_match() {
        let (mut filters, mut names) = all_filters();
        filters.extend(["$a/#", "__a/+"].map(String::from));
        names.extend(["$a", "__a/b"].map(String::from));
        for (one, other) in filters.iter().flat_map(|one| filters.iter().step_by(3).map(move |other| (one, other))) {
            let both = intersection(one, other);
            for name in &names {
                let found = both.as_ref().is_some_and(|both| matches(both, name));
                assert_eq!(found, matches(one, name) && matches(other, name), "{one} {other} {name}");
            }
        }
    }

    #[test]
    fn filters() {
        for (text, expected) in [
            ("a/#", Ok("- public/default a/# x")),
            ("$share/g/+", Ok("g public/default + x")),
            ("$share/g/persistent://t/ns/#", Ok("g t/ns # persistent://t/ns/x")),
            ("persistent://+/+/#", Err(0x8f)),
            ("persistent://t/#", Err(0x8f)),
            ("$share//a", Err(0x8f)),
            ("$share/+/a", Err(0x8f)),
            ("$share/g", Err(0x8f)),
            ("a/#/b", Err(0x8f)),
            ("non-persistent://t/ns/#", Err(0xa2)),
        ] {
            let shown = Filter::parse(text.to_owned(), &default_scope()).map(|filter| {
                let group = filter.group.as_deref().unwrap_or("-");
                format!("{group} {} {} {}", filter.scope.namespace, filter.path(), filter.name_of("x"))
            });
            assert_eq!(shown, expected.map(str::to_owned).map_err(Reason), "{text}");
        }
        assert!(!matches("#", "__a") && matches("__a/#", "__a"));
    }
}
