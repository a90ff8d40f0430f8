//! The rack configuration of bookies, which is stored in the same metadata node as in Pulsar.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::BookieId;
use serde_json::Value;

use super::Location;

/// Path of the rack configuration in the brokers' metadata store. Its format is `{group: {bookie: {"rack": …,
/// "hostname": …}}}`.
pub const RACKS_PATH: &str = "/bookies";

/// The content of [`RACKS_PATH`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RackMap {
    bookies: BTreeMap<BookieId, Entry>,
    /// Locations by host: both the host in a `host:port` bookie id and the `hostname` field.
    hosts: BTreeMap<String, Location>,
    /// Malformed items, as `group` or `group/bookie`. They are ignored.
    pub malformed: Vec<String>,
}

/// The configured location and isolation groups of one bookie.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Entry {
    location: Option<Location>,
    groups: BTreeSet<String>,
}

/// Why the rack configuration cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum RackMapError {
    #[error("`{RACKS_PATH}` is not JSON")]
    NotJson(#[from] serde_json::Error),
    #[error("`{RACKS_PATH}` is not of the form {{group: {{bookie: {{\"rack\": …}}}}}}")]
    NotGroups,
}

impl RackMap {
    /// Parses the rack configuration. Empty input gives an empty map, and a malformed bookie entry does not affect the
    /// other entries.
    pub fn parse(json: &[u8]) -> Result<RackMap, RackMapError> {
        let mut map = RackMap::default();
        if json.trim_ascii().is_empty() {
            return Ok(map);
        }
        let Value::Object(groups) = serde_json::from_slice(json)? else { return Err(RackMapError::NotGroups) };
        for (group, bookies) in groups {
            let Value::Object(bookies) = bookies else {
                map.malformed.push(group);
                continue;
            };
            for (id, info) in bookies {
                match BookieId::parse(&id) {
                    Ok(bookie) if info.is_object() => map.add(&group, bookie, &info),
                    _ => map.malformed.push(format!("{group}/{id}")),
                }
            }
        }
        Ok(map)
    }

    /// Adds a bookie to a group. If a bookie is in several groups, the first rack found for it is used.
    fn add(&mut self, group: &str, bookie: BookieId, info: &Value) {
        let text = |key| info.get(key).and_then(Value::as_str);
        let at = text("rack").and_then(Location::parse);
        if let Some(at) = &at {
            let hosts = bookie.host_and_port().map(|(host, _)| host).into_iter().chain(text("hostname"));
            for host in hosts.filter(|host| !host.is_empty()) {
                self.hosts.entry(host.to_owned()).or_insert_with(|| at.clone());
            }
        }
        let entry = self.bookies.entry(bookie).or_default();
        entry.groups.insert(group.to_owned());
        entry.location = entry.location.take().or(at);
    }

    /// Returns the location of a bookie. A bookie without a rack gets the location of other bookies on its host.
    pub fn of(&self, bookie: &BookieId) -> Option<&Location> {
        let own = self.bookies.get(bookie).and_then(|entry| entry.location.as_ref());
        own.or_else(|| self.of_host(bookie.host_and_port()?.0))
    }

    /// Returns the location of a host, by the name or address that the configuration uses.
    pub fn of_host(&self, host: &str) -> Option<&Location> {
        self.hosts.get(host)
    }

    /// Whether a ledger that is restricted to `groups` may be placed on the bookie. An empty set means no restriction.
    /// As in Pulsar, a bookie that is in no group accepts every ledger.
    pub fn admits(&self, bookie: &BookieId, groups: &BTreeSet<String>) -> bool {
        let entry = self.bookies.get(bookie);
        groups.is_empty() || entry.is_none_or(|entry| !entry.groups.is_disjoint(groups))
    }
}

/// The current rack configuration, plus the last known locations of removed bookies so that their replacements can be
/// chosen nearby.
#[derive(Clone, Debug, Default)]
pub struct Racks {
    current: RackMap,
    previous: BTreeMap<BookieId, Location>,
}

impl Racks {
    /// Installs a new rack configuration and remembers the locations from the old one.
    pub fn replace(&mut self, map: RackMap) {
        let old = std::mem::replace(&mut self.current, map);
        self.previous.extend(old.bookies.into_iter().filter_map(|(bookie, entry)| Some((bookie, entry.location?))));
    }

    /// The current rack configuration, without the remembered locations.
    pub fn current(&self) -> &RackMap {
        &self.current
    }

    /// Returns the location of a bookie. A remembered location is used only for an unregistered bookie, because the
    /// operator may have removed the rack of a registered one on purpose.
    pub fn of(&self, bookie: &BookieId, is_registered: bool) -> Option<&Location> {
        self.current.of(bookie).or_else(|| self.previous.get(bookie).filter(|_| !is_registered))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> RackMap {
        RackMap::parse(json.as_bytes()).unwrap()
    }

    #[test]
    fn valid_entries_are_kept_and_malformed_ones_reported() {
        let map = parse(
            r#"{
                "default": {
                    "b1:3181": {"rack": "/west/1", "hostname": "b1.example"},
                    "b2:3181": {"rack": "east/2/", "hostname": null, "more": 1},
                    "b3:3181": {"rack": "/"},
                    "b4:3181": {"hostname": "b4"},
                    "b5:3181": "rack",
                    "b 6": {"rack": "/west/1"},
                    "bookie-7": {"rack": "/west/7", "hostname": "b7"}
                },
                "spare": {"b1:3181": {"rack": "/other"}, "b4:3181": {"rack": "/late"}},
                "odd": [1]
            }"#,
        );
        let cases = [
            ("b1:3181", Some("/west/1")),
            ("b1:3182", Some("/west/1")),
            ("b2:3181", Some("/east/2")),
            ("b3:3181", None),
            ("b4:3181", Some("/late")),
            ("b5:3181", None),
            ("bookie-7", Some("/west/7")),
            ("unknown", None),
        ];
        for (bookie, expected) in cases {
            assert_eq!(map.of(&bookie.into()).map(Location::rack), expected, "{bookie}");
        }
        assert_eq!(map.of_host("b7").map(Location::rack), Some("/west/7"));
        assert_eq!(map.malformed, ["default/b 6", "default/b5:3181", "odd"]);
    }

    #[test]
    fn bookies_of_one_host_may_be_in_different_racks() {
        let map = parse(r#"{"default": {"h:1": {"rack": "/a"}, "h:2": {"rack": "/b"}}}"#);
        assert_eq!(map.of(&"h:2".into()).map(Location::rack), Some("/b"));
    }

    #[test]
    fn empty_input_is_an_empty_map_and_other_non_objects_fail() {
        assert_eq!(parse(" "), RackMap::default());
        assert_eq!(parse("{}"), RackMap::default());
        for text in ["{", "[]", "null", "\u{0}"] {
            assert!(RackMap::parse(text.as_bytes()).is_err(), "{text:?}");
        }
    }

    #[test]
    fn isolation_groups_exclude_bookies_of_other_groups() {
        let map = parse(r#"{"a": {"b1:1": {}, "b2:1": {}}, "b": {"b2:1": {}, "b3:1": {}}}"#);
        let admitted = |groups: &[&str]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            let all = ["b1:1", "b2:1", "b3:1", "b4:1"];
            all.into_iter().filter(|id| map.admits(&(*id).into(), &groups)).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(admitted(&[]), "b1:1 b2:1 b3:1 b4:1");
        assert_eq!(admitted(&["a"]), "b1:1 b2:1 b4:1");
        assert_eq!(admitted(&["a", "b"]), "b1:1 b2:1 b3:1 b4:1");
        assert_eq!(admitted(&["c"]), "b4:1");
    }

    #[test]
    fn an_unregistered_bookie_keeps_its_last_rack() {
        let mut racks = Racks::default();
        let of = |racks: &Racks, is_registered| racks.of(&"b:1".into(), is_registered).map(|at| at.rack().to_owned());
        for rack in ["/a", "/b"] {
            racks.replace(parse(&format!(r#"{{"default": {{"b:1": {{"rack": "{rack}"}}}}}}"#)));
            assert_eq!(of(&racks, true).as_deref(), Some(rack));
        }
        racks.replace(RackMap::default());
        assert_eq!(of(&racks, false).as_deref(), Some("/b"));
        assert_eq!(of(&racks, true), None);
    }
}
