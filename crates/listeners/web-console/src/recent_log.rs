//! The newest log lines of this process, kept in memory for the web console. Pulsar does not have this endpoint.
//!
//! Their lock is held only to copy bytes.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Routes, get};
use authorization::Permission;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use broker::{BrokerError, BrokerErrorKind};
use runtime::clock::unix_ms;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tracing::Level;

const MAX_LINES: usize = 5000;

/// A power of two, so that the buffer, which doubles, never grows beyond it.
const MAX_BYTES: usize = 1 << 20;

const DEFAULT_LIMIT: usize = 100;

static LOG: Mutex<Ring> = Mutex::new(Ring::new());

/// Keeps a line of the log, whose message is the field `message`. The caller has escaped and shortened the values.
pub fn keep_log_line(level: Level, target: &str, fields: &[(&str, String)]) {
    let encoded = serde_json::to_vec(&(unix_ms(), target, fields)).expect("numbers and strings always encode");
    lock(&LOG).push(level, &encoded);
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/logs", get(Permission::SuperUser, lines))
}

/// Returns the newest lines of the log that are at least as severe as `least` and fit into `max_bytes`, oldest first.
pub(crate) fn newest_as_text(least: Level, max_bytes: usize) -> Vec<String> {
    let mut bytes = 0;
    let fits = |(_, _, encoded): &(u64, Level, Vec<u8>)| {
        bytes += encoded.len();
        bytes <= max_bytes
    };
    let copies = Vec::from_iter(lock(&LOG).newest(least, u64::MAX).take_while(fits));
    copies.into_iter().rev().map(|(number, level, encoded)| Line::decode(number, level, &encoded).text()).collect()
}

/// Encoded lines, oldest first. They share one buffer, so that they hold on to no other pages of the heap.
struct Ring {
    bytes: VecDeque<u8>,
    /// The level and the length of each line.
    lines: VecDeque<(Level, usize)>,
    /// The number of lines that newer ones have displaced, which is also the number of the oldest line.
    displaced: u64,
}

#[derive(Serialize)]
struct Line {
    /// Counts from 0 at the start of the process.
    number: u64,
    /// In milliseconds since 1970.
    time: u64,
    level: &'static str,
    target: String,
    message: String,
    fields: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LineQuery {
    /// Text that the line must contain, in any letter case.
    filter: String,
    /// The least severe level that is wanted.
    level: Option<String>,
    /// Only audit records have a result, so no line matches one.
    result: Option<audit_trail::Outcome>,
    /// The role or the original principal.
    role: Option<String>,
    /// The `next` of the previous page.
    before: Option<u64>,
    /// The id of the broker to which the request is redirected, unless that is this one.
    broker: Option<String>,
    limit: Option<usize>,
}

async fn lines(State(admin): State<Admin>, Query(query): Query<LineQuery>) -> Answer {
    if let Some(wanted) = query.broker.as_ref().filter(|id| **id != admin.broker.config().broker_id) {
        let others = admin.broker.load_manager().other_brokers().await?;
        let mut elsewhere = BrokerError::new(BrokerErrorKind::NotFound, "no broker has this id");
        elsewhere.redirect_to = others.into_iter().find(|(id, _)| id == wanted).map(|(_, address)| address.into());
        return Err(elsewhere.into());
    }
    reply::confidential_json(page(&LOG, &query)?)
}

/// Returns the newest lines that match, newest first.
fn page(ring: &Mutex<Ring>, query: &LineQuery) -> Result<Value, Refusal> {
    let invalid = |reason: String| Refusal::new(StatusCode::BAD_REQUEST, reason);
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LINES).contains(&limit) {
        return Err(invalid(format!("`limit` must be between 1 and {MAX_LINES}")));
    }
    let level = query.level.as_deref().map_or(Ok(Level::TRACE), str::parse);
    let level = level.map_err(|_| invalid("`level` must be error, warn, info, debug or trace".to_owned()))?;
    let is_filtered = !query.filter.is_empty() || query.role.is_some();
    let (copies, kept, displaced) = {
        let ring = lock(ring);
        let copies = ring.newest(level, query.before.unwrap_or(u64::MAX));
        let copies: Vec<_> = copies.take(if is_filtered { MAX_LINES } else { limit + 1 }).collect();
        (copies, ring.lines.len(), ring.displaced)
    };
    let filter = query.filter.to_lowercase();
    let decoded = copies.into_iter().map(|(number, level, encoded)| Line::decode(number, level, &encoded));
    let mut matching = decoded.filter(|line| line.has_origin_and_result(query) && line.contains(&filter));
    let lines: Vec<Line> = matching.by_ref().take(limit).collect();
    let next = matching.next().and(lines.last()).map(|last| last.number);
    Ok(json!({ "lines": lines, "next": next, "kept": kept, "displaced": displaced }))
}

/// Logging must go on after a panic.
fn lock(ring: &Mutex<Ring>) -> MutexGuard<'_, Ring> {
    ring.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ring {
    const fn new() -> Self {
        Self { bytes: VecDeque::new(), lines: VecDeque::new(), displaced: 0 }
    }

    fn push(&mut self, level: Level, encoded: &[u8]) {
        if encoded.len() > MAX_BYTES {
            return;
        }
        while (self.lines.len() == MAX_LINES || self.bytes.len() + encoded.len() > MAX_BYTES)
            && let Some((_, length)) = self.lines.pop_front()
        {
            self.bytes.drain(..length);
            self.displaced += 1;
        }
        self.bytes.reserve_exact((self.bytes.len() + encoded.len()).next_power_of_two() - self.bytes.len());
        self.bytes.extend(encoded);
        self.lines.push_back((level, encoded.len()));
    }

    /// Copies the lines that are at least as severe as `least` and have a number below `before`, newest first.
    fn newest(&self, least: Level, before: u64) -> impl Iterator<Item = (u64, Level, Vec<u8>)> {
        let ((front, back), mut start) = (self.bytes.as_slices(), self.bytes.len());
        self.lines.iter().enumerate().rev().filter_map(move |(index, &(level, length))| {
            let (number, end, split) = (self.displaced + index as u64, start, front.len());
            start -= length;
            // In `tracing`, a more verbose level is greater.
            (level <= least && number < before).then(|| {
                let first = &front[start.min(split)..end.min(split)];
                let second = &back[start.saturating_sub(split)..end.saturating_sub(split)];
                (number, level, [first, second].concat())
            })
        })
    }
}

impl Line {
    fn decode(number: u64, level: Level, encoded: &[u8]) -> Self {
        let (time, target, fields): (u64, String, Vec<(String, Value)>) =
            serde_json::from_slice(encoded).expect("`keep_log_line` has encoded it");
        let mut fields: Map<String, Value> = fields.into_iter().collect();
        let message = fields.remove("message").as_ref().and_then(Value::as_str).unwrap_or_default().to_owned();
        Self { number, time, level: level.as_str(), target, message, fields }
    }

    /// Leaves out what functions and connectors have said, because their errors may quote messages.
    fn text(&self) -> String {
        let mut text = format!("{} {} {}: {}", self.time, self.level, self.target, self.message);
        for (name, value) in &self.fields {
            if !self.target.starts_with("function") || ["function", "instance"].contains(&name.as_str()) {
                text.extend([" ", name, "=", value.as_str().unwrap_or_default()]);
            }
        }
        text
    }

    fn has_origin_and_result(&self, query: &LineQuery) -> bool {
        let is_by =
            |role: &str| ["role", "original"].iter().any(|name| self.fields.get(*name).is_some_and(|it| it == role));
        query.role.as_deref().is_none_or(is_by) && query.result.is_none()
    }

    /// Searches the target, the message, and each field as `name=value`.
    fn contains(&self, lowercase: &str) -> bool {
        let fields = self.fields.iter().map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default()));
        let is_in = |text: &str| text.to_lowercase().contains(lowercase);
        is_in(&self.target) || is_in(&self.message) || fields.into_iter().any(|field| is_in(&field))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_line_lacks_what_a_function_has_said() {
        for (target, expected) in [
            ("broker", "1 WARN broker: m function=f reason=r"),
            ("function_runtime", "1 WARN function_runtime: m function=f"),
        ] {
            let encoded =
                serde_json::to_vec(&(1, target, [("message", "m"), ("function", "f"), ("reason", "r")])).unwrap();
            assert_eq!(Line::decode(0, Level::WARN, &encoded).text(), expected);
        }
    }

    #[test]
    fn the_ring_is_bounded_in_lines_and_in_bytes() {
        let mut ring = Ring::new();
        let line = |number: u64, length: usize| format!("{number:length$}").into_bytes();
        for (length, count, kept) in [(7, 6000, MAX_LINES), (10_000, 300, MAX_BYTES / 10_000)] {
            let first = ring.displaced + ring.lines.len() as u64;
            (first..first + count).for_each(|number| ring.push(Level::INFO, &line(number, length)));
            let found: Vec<_> = ring.newest(Level::INFO, u64::MAX).collect();
            assert_eq!((found.len(), found[0].0), (kept, first + count - 1));
            assert!(found.iter().all(|(number, _, bytes)| *bytes == line(*number, length)));
            assert!(ring.bytes.capacity() <= MAX_BYTES);
        }
        ring.push(Level::INFO, &vec![0; MAX_BYTES + 1]);
        assert_eq!(ring.lines.len(), MAX_BYTES / 10_000, "a line that cannot be kept displaces nothing");
    }
}
