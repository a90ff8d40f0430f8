//! The retained messages of the namespaces that belong to one partition of the log. No I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use broker::api::discarding::Reason;
use broker::api::{Charge, Purpose, TenantBudget};
use bytes::Bytes;
use gateway::{Message, Unpacked};
use mqtt_proto::topic;
use runtime::HashMap;

use crate::mapping::expiry_reason;
use crate::names::{self, Scope};

/// What a message counts for against the limit besides its path and its entry.
const OVERHEAD_BYTES: usize = 128;

/// A page ends after this many bytes, or after this many paths that were compared with the filter.
const PAGE_BYTES: usize = 128 << 10;
const PAGE_PATHS: usize = 4096;

pub(crate) struct Retained {
    memory: TenantBudget,
    scopes: HashMap<Scope, Messages>,
}

struct Messages {
    /// The entry of each path, and when it expires.
    by_path: BTreeMap<String, (Bytes, Option<u64>)>,
    /// Charged to the namespace's tenant.
    bytes: Charge,
}

impl Retained {
    pub(crate) fn new(memory: TenantBudget) -> Retained {
        Retained { memory, scopes: HashMap::default() }
    }

    /// Replaces or removes the message of a path. Returns false, and changes nothing, if the scope would grow beyond
    /// `limit_bytes` or beyond its tenant's share of the memory. Without a limit, as in a replay, nothing is refused.
    pub(crate) fn set(&mut self, scope: &Scope, path: &str, entry: Option<Bytes>, limit_bytes: Option<usize>) -> bool {
        let messages = self.scopes.entry(scope.clone()).or_insert_with(|| Messages {
            by_path: BTreeMap::new(),
            bytes: self.memory.account(scope.namespace.tenant(), Purpose::Stored).empty_charge(),
        });
        let size = |entry: Option<&Bytes>| entry.map_or(0, |entry| OVERHEAD_BYTES + path.len() + entry.len());
        let before = messages.bytes.amount();
        let bytes = before + size(entry.as_ref()) - size(messages.by_path.get(path).map(|(old, _)| old));
        match limit_bytes {
            _ if bytes == before => {}
            None => messages.bytes.force_resize(bytes),
            Some(limit) if bytes <= limit.max(before) && messages.bytes.try_resize(bytes).is_ok() => {}
            Some(_) => return false,
        }
        match entry {
            Some(entry) => {
                let expires_ms = message_of(&entry).as_ref().and_then(Message::expires_at_ms);
                messages.by_path.insert(path.to_owned(), (entry, expires_ms))
            }
            None => messages.by_path.remove(path),
        };
        true
    }

    /// Returns the matching messages whose paths come after `after`, and the path after which the next page begins.
    pub(crate) fn page(&self, scope: &Scope, filter: &str, after: &str) -> (Vec<(String, Bytes)>, Option<String>) {
        let Some(messages) = self.scopes.get(scope) else { return Default::default() };
        let prefix = topic::literal_prefix(filter);
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let candidates = messages.by_path.range::<str, _>((start, Bound::Unbounded));
        let limit = if topic::has_wildcard(filter) { usize::MAX } else { 1 };
        let (mut page, mut bytes) = (Vec::new(), 0);
        for (count, (path, (entry, _))) in (1..).zip(candidates.take(limit)) {
            if !path.starts_with(prefix) {
                break;
            }
            if names::matches(filter, path) {
                bytes += path.len() + entry.len();
                page.push((path.clone(), entry.clone()));
            }
            if bytes >= PAGE_BYTES || count == PAGE_PATHS {
                return (page, Some(path.clone()));
            }
        }
        (page, None)
    }

    /// Whether a path has a message that was published after `at_ms`.
    pub(crate) fn is_newer(&self, scope: &Scope, path: &str, at_ms: u64) -> bool {
        let found = self.scopes.get(scope).and_then(|messages| messages.by_path.get(path));
        found.and_then(|(entry, _)| message_of(entry)).is_some_and(|message| message.publish_time_ms > at_ms)
    }

    /// Returns the scopes that have messages, and forgets the others.
    pub(crate) fn scopes(&mut self) -> Vec<Scope> {
        self.scopes.retain(|_, messages| !messages.by_path.is_empty());
        self.scopes.keys().cloned().collect()
    }

    pub(crate) fn paths(&self, scope: &Scope) -> Vec<String> {
        self.scopes.get(scope).into_iter().flat_map(|messages| messages.by_path.keys().cloned()).collect()
    }

    /// Returns the paths whose messages have expired, and the reasons to remove them.
    pub(crate) fn expired(&self, scope: &Scope, now_ms: u64) -> (Vec<String>, Vec<Reason>) {
        let messages = self.scopes.get(scope).into_iter().flat_map(|messages| &messages.by_path);
        messages
            .filter_map(|(path, (_, at_ms))| expiry_reason(*at_ms, now_ms).map(|reason| (path.clone(), reason)))
            .unzip()
    }

    pub(crate) fn clear(&mut self) {
        self.scopes.clear();
    }

    /// The number of messages, and the bytes that they count for.
    pub(crate) fn size(&self) -> (usize, usize) {
        self.scopes.values().fold((0, 0), |(count, bytes), of| (count + of.by_path.len(), bytes + of.bytes.amount()))
    }
}

/// Unpacks the entry of a retained message, which is never compressed.
pub(crate) fn message_of(entry: &Bytes) -> Option<Message> {
    let Unpacked::Messages(mut messages) = gateway::unpack(entry, 0) else { return None };
    messages.next().map(|(_, message)| message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::default_scope;

    #[test]
    fn pages_hold_every_match_once() {
        let (mut retained, scope) = (Retained::new(TenantBudget::new("test", 1 << 20)), default_scope());
        for path in ["$a/1", "a", "a-b", "a/1", "a/1/x", "a/2", "b/1"] {
            assert!(retained.set(&scope, path, Some(vec![0; PAGE_BYTES / 2].into()), None));
        }
        for (filter, expected) in [("a/#", "a a/1 a/1/x a/2"), ("+/1", "a/1 b/1"), ("a/1", "a/1"), ("a/0", "")] {
            let (mut paths, mut after) = (Vec::new(), Some(String::new()));
            while let Some(start) = after {
                let page;
                (page, after) = retained.page(&scope, filter, &start);
                paths.extend(page.into_iter().map(|(path, _)| path));
            }
            assert_eq!(paths.join(" "), expected, "{filter}");
        }
    }

    #[test]
    fn a_full_scope_takes_only_what_does_not_grow_it() {
        let (mut retained, scope) = (Retained::new(TenantBudget::new("test", 1 << 20)), default_scope());
        let mut set =
            |path, bytes: Option<usize>| retained.set(&scope, path, bytes.map(|len| vec![0; len].into()), Some(300));
        let outcomes =
            [set("a", Some(100)), set("b", Some(100)), set("a", Some(99)), set("a", None), set("b", Some(9))];
        assert_eq!(outcomes, [true, false, true, true, true]);
        assert_eq!(retained.size(), (1, OVERHEAD_BYTES + 10));
    }

    #[test]
    fn the_namespaces_of_a_tenant_share_its_memory_and_a_replay_is_never_refused() {
        let mut retained = Retained::new(TenantBudget::new("test", 100_000));
        let mut set = |namespace: &str, bytes: usize, limit| {
            let scope = Scope::parse(&format!("persistent://{namespace}/")).unwrap();
            retained.set(&scope, "p", Some(vec![0; bytes].into()), limit)
        };
        let high = Some(usize::MAX);
        assert_eq!([set("a/1", 60_000, high), set("a/2", 10_000, high), set("b/1", 10_000, high)], [true, false, true]);
        assert_eq!([set("a/2", 200_000, None), set("a/1", 59_000, high)], [true, true]);
        retained.clear();
        assert_eq!(retained.memory.used(), 0);
    }
}
