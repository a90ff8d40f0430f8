//! Who was told which topics there are, and since when.
//!
//! A consumer of a pattern subscribes to a topic that came later as to any other, and asks for its end: what was sent before
//! it had heard of the topic would be lost. Clients do not say that they follow a pattern, but they ask for lists, and of
//! what came after its first list a client wants everything. A list that was given too long ago counts for nothing: who
//! starts a second consumer then means the end.
//!
//! It is the first list that counts, not the one before the last: a list does not tell for which of the client's patterns it
//! is, and a topic that a consumer could not subscribe to it tries again after the next list.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use pulsar_proto::NamespaceName;

/// Clients that are not told of new topics ask once a minute, unless they are set otherwise.
const LONGEST_PERIOD_MS: u64 = 5 * 60 * 1000;

/// A list that was not asked for here (but of another broker, over HTTP, on a connection that is lost) is at most so old.
const UNSEEN_MS: u64 = 90_000;

/// How long after a list a client subscribes to what is new on it.
const SOON_MS: u64 = 5000;

/// Of one connection. What it lists beyond is not remembered.
const MAX_NAMESPACES: usize = 100;

/// One connection of a client. Its others are known by the same host and library: a client may list on one connection and
/// subscribe on another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Asker {
    pub(super) connection: u64,
    pub(super) host: IpAddr,
    /// Free text such as `Pulsar-Java-v4.0.1`.
    pub(super) library: Arc<str>,
}

/// Why a consumer is taken for one of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sign {
    /// It wants a topic only if that exists, and its library says so only of topics that it was told of.
    Sure,
    /// It may as well be one of several topics that its user has named. Without lists it is.
    Perhaps,
    /// Nothing, unless it comes right after a list that has the topic.
    AfterList,
}

#[derive(Debug, Default)]
pub(super) struct Listings(Mutex<BTreeMap<Client, Vec<Listing>>>);

/// Host and library.
type Client = (IpAddr, Arc<str>);

impl Asker {
    fn client(&self) -> Client {
        (self.host, self.library.clone())
    }
}

#[derive(Debug)]
struct Listing {
    connection: u64,
    namespace: NamespaceName,
    /// What is older was on its first list.
    first_ms: u64,
    /// `None`: it has consumers that may be those of a pattern, and no list from here.
    last_ms: Option<u64>,
}

/// All times are Unix milliseconds.
impl Listings {
    /// The client gets a list of topics, or a change of one. `is_first`: as far as it says, it had none before.
    pub(super) fn told(&self, asker: &Asker, namespace: &NamespaceName, is_first: bool, now_ms: u64) {
        let first_ms = if is_first { now_ms } else { now_ms.saturating_sub(LONGEST_PERIOD_MS) };
        let mut clients = self.0.lock();
        let listings = clients.entry(asker.client()).or_default();
        let is_own = |listing: &&mut Listing| listing.connection == asker.connection && listing.namespace == *namespace;
        match listings.iter_mut().find(is_own) {
            Some(listing) => listing.last_ms = Some(now_ms),
            None => remember(listings, asker, namespace, first_ms, Some(now_ms)),
        }
    }

    /// When topics came into being that a consumer of a pattern had not heard of as soon as they were there; `None`: it is taken
    /// for a consumer of its very topic.
    pub(super) fn unheard_of(
        &self,
        asker: &Asker,
        namespace: &NamespaceName,
        sign: Sign,
        now_ms: u64,
    ) -> Option<RangeInclusive<u64>> {
        let mut clients = self.0.lock();
        let listings = clients.get(&asker.client()).map_or(&[][..], Vec::as_slice);
        let of_namespace = || listings.iter().filter(|listing| listing.namespace == *namespace);
        let own = of_namespace().find(|listing| listing.connection == asker.connection);
        // Who subscribes has just been given a list.
        let latest = of_namespace().max_by_key(|listing| listing.last_ms);
        let first_ms = own.or(latest).map(|listing| listing.first_ms.max(now_ms.saturating_sub(LONGEST_PERIOD_MS)));
        let last_ms = latest.and_then(|listing| listing.last_ms);
        match (sign, first_ms, last_ms) {
            (Sign::Sure, Some(first_ms), _) | (Sign::Perhaps, Some(first_ms), Some(_)) => Some(first_ms..=u64::MAX),
            (Sign::AfterList, Some(first_ms), Some(last_ms)) if now_ms.saturating_sub(last_ms) <= SOON_MS => {
                Some(first_ms..=last_ms)
            }
            (Sign::Perhaps, Some(_), None) | (Sign::AfterList, _, _) => None,
            (Sign::Sure, None, _) => {
                let first_ms = now_ms.saturating_sub(UNSEEN_MS);
                remember(clients.entry(asker.client()).or_default(), asker, namespace, first_ms, None);
                Some(first_ms..=u64::MAX)
            }
            (Sign::Perhaps, None, _) => {
                remember(clients.entry(asker.client()).or_default(), asker, namespace, now_ms, None);
                None
            }
        }
    }

    pub(super) fn closed(&self, asker: &Asker) {
        let mut clients = self.0.lock();
        let client = asker.client();
        if let Some(listings) = clients.get_mut(&client) {
            listings.retain(|listing| listing.connection != asker.connection);
            if listings.is_empty() {
                clients.remove(&client);
            }
        }
    }
}

fn remember(
    listings: &mut Vec<Listing>,
    asker: &Asker,
    namespace: &NamespaceName,
    first_ms: u64,
    last_ms: Option<u64>,
) {
    let connection = asker.connection;
    if listings.iter().filter(|listing| listing.connection == connection).count() < MAX_NAMESPACES {
        listings.push(Listing { connection, namespace: namespace.clone(), first_ms, last_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF_MINUTE: u64 = 30_000;

    /// Times are half minutes. `l1@5`: a client without a list gets one on connection 1 at 5; `L1@5`: one that has an older one; `x1`: the connection
    /// is closed; `s2@7`: a consumer of a pattern subscribes on connection 2, `p2@7`: one that may be none, `a2@7`: one that shows
    /// nothing. Seen: of which time topics are new to it, or `-`.
    /// Connections from 10 on are those of another library.
    fn check(input: &str, expected: &str) {
        let listings = Listings::default();
        let namespace = NamespaceName::parse("public/default").unwrap();
        let mut seen: Vec<String> = Vec::new();
        for word in input.split_whitespace() {
            let (kind, rest) = word.split_at(1);
            let (connection, time) = rest.split_once('@').unwrap_or((rest, "0"));
            let asker = asker(connection.parse().unwrap());
            let now_ms = time.parse::<u64>().unwrap() * HALF_MINUTE;
            let sign = match kind {
                "l" | "L" => {
                    listings.told(&asker, &namespace, kind == "l", now_ms);
                    continue;
                }
                "x" => {
                    listings.closed(&asker);
                    continue;
                }
                "s" => Sign::Sure,
                "p" => Sign::Perhaps,
                "a" => Sign::AfterList,
                other => panic!("no such word: {other}"),
            };
            let time = |ms: &u64| (ms / HALF_MINUTE).to_string();
            seen.push(match listings.unheard_of(&asker, &namespace, sign, now_ms) {
                None => "-".to_owned(),
                Some(range) if *range.end() == u64::MAX => time(range.start()),
                Some(range) => format!("{}..{}", time(range.start()), time(range.end())),
            });
        }
        assert_eq!(seen.join(" "), expected, "{input}");
        (0..20).for_each(|connection| listings.closed(&asker(connection)));
        assert!(listings.0.lock().is_empty(), "nothing is kept of connections that are gone");
    }

    fn asker(connection: u64) -> Asker {
        let library = if connection < 10 { "java" } else { "go" };
        Asker { connection, host: [10, 0, 0, 1].into(), library: library.into() }
    }

    #[test]
    fn what_came_after_the_first_list_is_new() {
        check("l1@10 s1@10", "10");
        check("l1@10 l1@11 s1@11 l1@12 s1@12 p1@12", "10 10 10");
        // Not for ever.
        check("l1@10 l1@30 s1@30", "20");
        // It came back with the list that it had.
        check("L1@30 s1@30", "20");
    }

    #[test]
    fn a_client_may_list_on_one_connection_and_subscribe_on_another() {
        check("l1@10 l1@11 s2@11 p2@11", "10 10");
        // Of two clients that cannot be told apart it is the one that has asked last.
        check("l1@10 l3@12 s4@12 l1@13 s2@13", "12 10");
        check("l1@10 l11@12 s12@12 s2@13", "12 10");
        check("l1@10 x1 l2@12 s3@12", "12");
    }

    #[test]
    fn a_consumer_like_any_other_has_to_follow_a_list() {
        check("a1@10 l1@10 a1@10 l1@12 a1@12 a2@12 a1@13", "- 10..10 10..12 10..12 -");
        check("l1@10 l1@30 a1@30", "20..30");
    }

    #[test]
    fn a_topic_is_new_to_each_pattern_of_a_client() {
        // Of two that ask in turn, both want what came at 11.
        check("l1@10 l1@10 l1@12 a1@12 p1@12 l1@13 a1@13 p1@13", "10..12 10 10..13 10");
    }

    #[test]
    fn lists_may_come_from_elsewhere() {
        check("s1@10 s1@11", "7 7");
        check("p1@10 p1@11", "- -");
        // After a lost connection consumers are back before the next list is asked for.
        check("l1@10 x1 s2@12 l2@13 s2@13", "9 9");
        check("l1@10 x1 p2@12 l2@14 p2@14", "- 12");
        check("l1@10 x1 p2@12 l3@14 p2@14", "- 12");
    }
}
