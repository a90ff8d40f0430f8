//! What Cargo cannot say about the rooms: which way the arrows point, and that each says what it is for.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::run::Failed;

/// The rooms from the ground up: each may depend on those named beside it and on nothing else of ours.
const ARROWS: &[(&str, &[&str])] = &[
    ("tls", &[]),
    ("allocator", &[]),
    ("disk", &[]),
    ("checksum", &[]),
    ("small-collections", &[]),
    ("connection-limit", &[]),
    ("rate-limit", &[]),
    ("http-server", &["tls", "connection-limit", "rate-limit"]),
    ("pulsar-proto", &["checksum"]),
    ("http-client", &["tls"]),
    ("authentication", &["tls", "http-client"]),
    ("java-properties", &[]),
    ("client", &["tls", "pulsar-proto", "http-client", "java-properties"]),
    ("cli-tools", &["pulsar-proto", "authentication", "client"]),
    ("admin-cli", &["tls", "pulsar-proto", "http-client", "client", "cli-tools"]),
    ("bookkeeper-proto", &["checksum"]),
    ("metadata", &["tls", "disk", "java-properties"]),
    ("bookie", &["disk", "bookkeeper-proto"]),
    ("bookie-server", &["tls", "disk", "http-server", "bookkeeper-proto", "metadata", "bookie"]),
    ("ledger", &["tls", "bookkeeper-proto", "metadata"]),
    ("auto-recovery", &["bookkeeper-proto", "metadata", "ledger"]),
    ("bookie-shell", &["disk", "bookkeeper-proto", "metadata", "bookie", "ledger", "auto-recovery"]),
    ("managed-ledger", &["small-collections", "pulsar-proto", "bookkeeper-proto", "metadata", "ledger"]),
    ("policies", &["pulsar-proto"]),
    ("authorization", &["pulsar-proto", "policies"]),
    ("compaction", &["pulsar-proto"]),
    ("delayed-delivery", &["bookkeeper-proto", "managed-ledger"]),
    ("transactions", &["pulsar-proto"]),
    ("broker-types", &["pulsar-proto", "metadata", "policies", "authorization", "rate-limit"]),
    ("packages", &["pulsar-proto", "bookkeeper-proto", "metadata", "ledger", "broker-types"]),
    ("schemas", &["bookkeeper-proto", "metadata", "ledger", "broker-types"]),
    (
        "topics",
        &[
            "small-collections",
            "pulsar-proto",
            "bookkeeper-proto",
            "ledger",
            "managed-ledger",
            "policies",
            "compaction",
            "delayed-delivery",
            "transactions",
            "rate-limit",
            "broker-types",
        ],
    ),
    ("tenancy", &["pulsar-proto", "metadata", "managed-ledger", "policies", "rate-limit", "broker-types", "topics"]),
    (
        "broker",
        &[
            "pulsar-proto",
            "client",
            "metadata",
            "ledger",
            "managed-ledger",
            "policies",
            "authorization",
            "transactions",
            "rate-limit",
            "broker-types",
            "packages",
            "schemas",
            "topics",
            "tenancy",
        ],
    ),
    (
        "pulsar-listener",
        &["tls", "connection-limit", "pulsar-proto", "authentication", "authorization", "rate-limit", "broker"],
    ),
    ("websocket", &["pulsar-proto", "client", "rate-limit", "broker-types"]),
    (
        "admin",
        &["http-server", "pulsar-proto", "http-client", "authentication", "authorization", "broker", "websocket"],
    ),
    (
        "proxy",
        &[
            "tls",
            "connection-limit",
            "rate-limit",
            "http-server",
            "pulsar-proto",
            "authentication",
            "client",
            "metadata",
        ],
    ),
    ("hulse", ALL),
    ("sim", ALL),
];

const ALL: &[&str] = &[
    "allocator",
    "disk",
    "checksum",
    "connection-limit",
    "http-server",
    "authentication",
    "tls",
    "pulsar-proto",
    "http-client",
    "java-properties",
    "client",
    "cli-tools",
    "admin-cli",
    "bookkeeper-proto",
    "metadata",
    "bookie",
    "bookie-server",
    "ledger",
    "auto-recovery",
    "bookie-shell",
    "managed-ledger",
    "policies",
    "authorization",
    "compaction",
    "delayed-delivery",
    "transactions",
    "rate-limit",
    "broker-types",
    "schemas",
    "topics",
    "tenancy",
    "broker",
    "pulsar-listener",
    "proxy",
    "admin",
    "websocket",
];

/// Marks that say "not finished"; assembled so that this list does not find itself.
const UNFINISHED: [&str; 4] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("todo", "!(")];

/// By this method a core is known.
const CORE: &str = "fn on_event(";

pub(crate) fn check() -> Result<(), Failed> {
    let arrows: BTreeMap<&str, &[&str]> = ARROWS.iter().copied().collect();
    let mut wrong = Vec::new();
    for entry in fs::read_dir("crates").map_err(|error| Failed(format!("cannot list the rooms: {error}")))? {
        let folder = entry.map_err(|error| Failed(format!("cannot list the rooms: {error}")))?.path();
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        match arrows.get(name.as_str()) {
            None => wrong.push(format!("crates/{name}: not in the list of rooms (xtask/src/rooms.rs)")),
            Some(allowed) => dependencies(&folder, &name, allowed, &mut wrong),
        }
        let head = ["src/lib.rs", "src/main.rs"].iter().find_map(|file| fs::read_to_string(folder.join(file)).ok());
        if !head.is_some_and(|text| text.starts_with("//!")) {
            wrong.push(format!("crates/{name}: its root file does not begin with `//!` that says what lives there"));
        }
        let src = folder.join("src");
        must_not_contain(&src, &UNFINISHED, "left-over", &mut wrong);
        if name == "sim" {
            must_not_contain(
                &src,
                &[CORE],
                "the simulator plays the product's cores and has none of its own:",
                &mut wrong,
            );
        }
    }
    if wrong.is_empty() { Ok(()) } else { Err(Failed(wrong.join("\n"))) }
}

/// Dependencies of the product; tests may reach further up.
fn dependencies(folder: &Path, name: &str, allowed: &[&str], wrong: &mut Vec<String>) {
    let manifest = fs::read_to_string(folder.join("Cargo.toml")).unwrap_or_default();
    let mut section = "";
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        } else if section == "[dependencies]" {
            let dependency = line.split(['.', ' ', '=']).next().unwrap_or_default();
            if ARROWS.iter().any(|(room, _)| *room == dependency) && !allowed.contains(&dependency) {
                wrong.push(format!("crates/{name} depends on {dependency}: that arrow points the wrong way"));
            }
        }
    }
}

fn must_not_contain(folder: &Path, marks: &[&str], why: &str, wrong: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            must_not_contain(&path, marks, why, wrong);
        } else if let Ok(text) = fs::read_to_string(&path) {
            for (number, line) in text.lines().enumerate() {
                if let Some(mark) = marks.iter().find(|mark| line.contains(**mark)) {
                    wrong.push(format!("{}:{}: {why} `{mark}`", path.display(), number + 1));
                }
            }
        }
    }
}
