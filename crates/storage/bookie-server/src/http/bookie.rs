//! HTTP endpoints for this bookie's state, disks, garbage collection and compaction.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use ::bookie::{CompactionKind, CompactionStatus};
use axum::extract::{Query, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use serde_json::{Value, json as value};

use super::responses::{Params, bad_request, json, not_found, not_implemented, ok, require_method, text};
use super::{BookieHttpContext, Space};

pub(super) async fn config(State(context): State<BookieHttpContext>, method: Method) -> Response {
    settings(&context.settings, &method)
}

/// Shows the effective configuration.
pub(super) fn settings(settings: &[(&'static str, String)], method: &Method) -> Response {
    match *method {
        Method::GET => json(&settings.iter().map(|(key, value)| (*key, value.as_str())).collect::<BTreeMap<_, _>>()),
        Method::PUT => not_implemented("the configuration is read only at startup: change it and restart the process"),
        _ => not_found("Not found method. Should be GET method"),
    }
}

pub(super) async fn state(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if method != Method::GET {
        return not_found("Only support GET method to retrieve bookie state.");
    }
    json(&value!({
        "running": context.lifecycle.is_ready.load(Ordering::Relaxed),
        "readOnly": context.health.is_read_only(),
        "shuttingDown": context.lifecycle.is_stopping.load(Ordering::Relaxed),
        "availableForHighPriorityWrites": context.health.takes_high_priority(),
    }))
}

pub(super) async fn read_only(State(context): State<BookieHttpContext>, method: Method, body: String) -> Response {
    match method {
        Method::GET => {}
        Method::PUT => {
            let requested = serde_json::from_str::<Value>(&body).ok().and_then(|body| body.get("readOnly")?.as_bool());
            let Some(requested) = requested else {
                return bad_request("expected {\"readOnly\": true} or {\"readOnly\": false}");
            };
            if let Err(refused) = context.health.request_read_only(requested) {
                return bad_request(refused.to_string());
            }
        }
        _ => return not_found("Unsupported method. Should be GET or PUT method"),
    }
    json(&value!({ "readOnly": context.health.is_read_only() }))
}

pub(super) async fn is_ready(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if method != Method::GET {
        return not_found("Only support GET method check if bookie is ready.");
    }
    if context.lifecycle.is_unreached.load(Ordering::Relaxed) {
        return text(StatusCode::SERVICE_UNAVAILABLE, "Bookie is not fully started yet: the brokers do not reach it");
    }
    if context.lifecycle.is_ready.load(Ordering::Relaxed) && !context.lifecycle.is_stopping.load(Ordering::Relaxed) {
        ok("OK")
    } else {
        text(StatusCode::SERVICE_UNAVAILABLE, "Bookie is not fully started yet")
    }
}

pub(super) async fn info(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if method != Method::GET {
        return not_found("Only GET is supported.");
    }
    let Space { free, total } = space(&context);
    json(&value!({ "freeSpace": free, "totalSpace": total }))
}

/// Sums the space of all directories, counting each disk once. Directories with identical figures are assumed to share
/// a disk.
pub(super) fn space(context: &BookieHttpContext) -> Space {
    let state = context.storage.state();
    let mut seen = Vec::new();
    let mut sum = Space::default();
    for space in state.folders.iter().filter_map(|folder| folder.space) {
        if !seen.contains(&space) {
            seen.push(space);
            sum = Space { free: sum.free + space.usable, total: sum.total + space.total };
        }
    }
    sum
}

/// Reports the end of each directory's log (segment file and commit number) in the format of BookKeeper's journal
/// marks.
pub(super) async fn last_log_mark(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let mut marks = BTreeMap::new();
    for folder in context.storage.folders() {
        if let Some(end) = folder.end {
            let (segment, commit) = (end.segment, end.sequence);
            marks.insert(format!("LastLogMark: Journal Id - {segment}({segment}.seg)"), format!("Pos - {commit}"));
        }
    }
    json(&marks)
}

pub(super) async fn list_disk_file(
    State(context): State<BookieHttpContext>,
    Query(params): Query<Params>,
    method: Method,
) -> Response {
    if let Err(wrong) = require_method(&Method::GET, &method) {
        return wrong;
    }
    let kinds = ["journal", "entrylog", "index"];
    let asked = params.get("file_type").map(String::as_str).filter(|kind| kinds.contains(kind));
    let mut found = BTreeMap::new();
    for kind in kinds.into_iter().filter(|kind| asked.is_none_or(|asked| asked == *kind)) {
        // There are no index files, because indexes are stored in the segments.
        let names = match kind {
            "journal" => files(&context, "log", ".seg"),
            "entrylog" => files(&context, "sorted", ".sorted"),
            _ => String::new(),
        };
        found.insert(format!("{kind} files"), names);
    }
    json(&found)
}

/// Lists file names, each followed by a tab, as BookKeeper does.
fn files(context: &BookieHttpContext, folder: &str, ending: &str) -> String {
    let mut names = Vec::new();
    for home in &*context.folders {
        let entries = std::fs::read_dir(home.join(folder)).into_iter().flatten();
        let files = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.extend(files.filter(|name| name.ends_with(ending)));
    }
    names.sort();
    names.iter().map(|name| format!("{name}\t")).collect()
}

pub(super) async fn expand_storage(method: Method) -> Response {
    if let Err(wrong) = require_method(&Method::PUT, &method) {
        return wrong;
    }
    not_implemented(
        "directories can be added only at startup: list them in ledgerDirectories and start once with allowStorageExpansion=true",
    )
}

pub(super) async fn gc(State(context): State<BookieHttpContext>, method: Method, body: String) -> Response {
    match method {
        Method::PUT => {
            let request = match serde_json::from_str::<Value>(if body.trim().is_empty() { "{}" } else { &body }) {
                Ok(order) => order,
                Err(error) => return bad_request(format!("Failed to handle the request, exception: {error}")),
            };
            // Deleted ledgers are collected first, so that compaction need not copy them.
            context.garbage.force();
            let status = context.storage.compaction_status();
            for (kind, name, run) in [
                (CompactionKind::Major, "forceMajor", status.major),
                (CompactionKind::Minor, "forceMinor", status.minor),
            ] {
                let asked = request.get(name).map(|asked| asked == &value!(true) || asked == "true");
                if asked.unwrap_or(!run.suspended) {
                    context.storage.compact(kind);
                }
            }
            json(&format!("Triggered GC on BookieServer: {}", context.bookie))
        }
        Method::GET => {
            let status = context.storage.compaction_status();
            let is_collecting = context.garbage.stats().is_forced.load(Ordering::Relaxed);
            let is_forced = is_collecting || status.major.forced || status.minor.forced;
            json(&value!({ "is_in_force_gc": is_forced.to_string() }))
        }
        _ => text(
            StatusCode::METHOD_NOT_ALLOWED,
            "Not allowed method. Should be PUT to trigger GC, Or GET to get Force GC state.",
        ),
    }
}

pub(super) async fn gc_details(State(context): State<BookieHttpContext>, method: Method) -> Response {
    if method != Method::GET {
        return not_found(
            "Only support GET method to retrieve GC details. If you want to trigger gc, send a POST to gc endpoint.",
        );
    }
    let CompactionStatus { major, minor, .. } = context.storage.compaction_status();
    json(&value!([{
        "forceCompacting": major.forced || minor.forced,
        "majorCompacting": major.running,
        "minorCompacting": minor.running,
        "lastMajorCompactionTime": major.last_end_unix_ms.unwrap_or(0),
        "lastMinorCompactionTime": minor.last_end_unix_ms.unwrap_or(0),
        "majorCompactionCounter": major.runs,
        "minorCompactionCounter": minor.runs,
    }]))
}

pub(super) async fn suspend_compaction(
    State(context): State<BookieHttpContext>,
    method: Method,
    body: String,
) -> Response {
    match method {
        Method::GET => {
            let CompactionStatus { major, minor, .. } = context.storage.compaction_status();
            json(&value!({
                "isMajorGcSuspended": major.suspended.to_string(),
                "isMinorGcSuspended": minor.suspended.to_string(),
            }))
        }
        Method::PUT => switch_compaction(&context, &body, "suspend", true),
        _ => not_found(
            "Not found method. Should be PUT to suspend major or minor compaction, Or GET to get compaction state.",
        ),
    }
}

pub(super) async fn resume_compaction(
    State(context): State<BookieHttpContext>,
    method: Method,
    body: String,
) -> Response {
    if method == Method::PUT {
        return switch_compaction(&context, &body, "resume", false);
    }
    not_found("Not found method. Should be PUT to resume major or minor compaction, Or GET to get compaction state.")
}

/// `word` is the prefix of BookKeeper's parameter names (`suspend` or `resume`). Its responses begin with the same
/// word, capitalized.
fn switch_compaction(context: &BookieHttpContext, body: &str, word: &str, suspended: bool) -> Response {
    let request = serde_json::from_str::<Value>(body).unwrap_or_default();
    let asked = |kind: &str| request.get(format!("{word}{kind}")).and_then(Value::as_bool);
    let (major, minor) = (asked("Major"), asked("Minor"));
    if major.is_none() && minor.is_none() {
        return bad_request(format!("No {word}Major or {word}Minor params found"));
    }
    let verb = if suspended { "Suspend" } else { "Resume" };
    let mut output = String::new();
    if major == Some(true) {
        context.storage.suspend_compaction(CompactionKind::Major, suspended);
        output = format!("{verb} majorGC on BookieServer: {}", context.bookie);
    }
    if minor == Some(true) {
        context.storage.suspend_compaction(CompactionKind::Minor, suspended);
        output += &format!(", {verb} minorGC on BookieServer: {}", context.bookie);
    }
    json(&output)
}

pub(super) async fn entry_location_compact(method: Method) -> Response {
    match method {
        Method::GET => json(&value!({})),
        Method::PUT => not_implemented(
            "this bookie does not use RocksDB: indexes are stored in the log segments and are never compacted",
        ),
        _ => text(
            StatusCode::METHOD_NOT_ALLOWED,
            "Not found method. Should be PUT to trigger entry location compact, Or GET to get entry location compact state.",
        ),
    }
}
