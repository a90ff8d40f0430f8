//! Checks the rules about crates that Cargo cannot express: which may depend on which, and what each must contain.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use xtask::run::{self, Failed};

use super::Package;

/// The crates from the bottom up, each with the crates of this workspace that it may depend on. Dev-dependencies are
/// not restricted.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("runtime", &[]),
    ("platform", &[]),
    ("java-properties", &[]),
    ("patterns", &[]),
    ("url-encoding", &[]),
    ("control-characters", &[]),
    ("iso-time", &[]),
    ("yaml-file", &["java-properties"]),
    ("tls", &["java-properties"]),
    ("allocator", &[]),
    ("buffer-pool", &["allocator"]),
    ("lenient-json", &[]),
    ("proof", &[]),
    ("telemetry", &["control-characters"]),
    ("disk", &[]),
    ("checksum", &[]),
    ("git-commit", &[]),
    ("small-collections", &[]),
    ("connection-limit", &[]),
    ("proxy-protocol", &["connection-limit"]),
    ("rate-limit", &[]),
    ("tenant-budget", &[]),
    ("conditions", &["rate-limit"]),
    ("http-server", &["proxy-protocol", "tls", "connection-limit", "rate-limit", "tenant-budget"]),
    ("pulsar-proto", &["checksum"]),
    ("http-client", &["tls"]),
    ("traces", &["tls", "pulsar-proto", "http-client"]),
    ("avro", &[]),
    ("client", &["avro", "tls", "pulsar-proto", "http-client", "java-properties", "lenient-json", "tenant-budget"]),
    ("cli-common", &["control-characters", "client"]),
    ("json-record", &["control-characters", "iso-time", "client", "pulsar-proto"]),
    ("bookkeeper-proto", &["checksum"]),
    ("metadata", &["tls", "disk"]),
    ("cluster-features", &[]),
    ("cluster-version", &["bookkeeper-proto", "cluster-features", "metadata"]),
    ("copy-status", &["metadata"]),
    ("audit-trail", &["metadata"]),
    ("authentication", &["tls", "pulsar-proto", "http-client", "java-properties", "metadata", "cluster-version"]),
    (
        "cli-tools",
        &["iso-time", "pulsar-proto", "authentication", "client", "cli-common", "java-properties", "json-record"],
    ),
    ("metadata-remote", &["yaml-file", "tls", "http-client", "java-properties", "metadata"]),
    ("bookie", &["buffer-pool", "checksum", "disk", "bookkeeper-proto"]),
    (
        "bookie-server",
        &["tls", "rate-limit", "disk", "http-server", "bookkeeper-proto", "metadata", "cluster-version", "bookie"],
    ),
    ("ledger", &["buffer-pool", "tls", "bookkeeper-proto", "metadata", "cluster-version"]),
    ("leader-election", &["metadata"]),
    ("auto-recovery", &["bookkeeper-proto", "metadata", "cluster-version", "leader-election", "ledger"]),
    (
        "bookie-shell",
        &[
            "disk",
            "bookkeeper-proto",
            "metadata",
            "cluster-version",
            "metadata-remote",
            "bookie",
            "ledger",
            "auto-recovery",
        ],
    ),
    (
        "managed-ledger",
        &[
            "small-collections",
            "pulsar-proto",
            "bookkeeper-proto",
            "metadata",
            "cluster-version",
            "copy-status",
            "ledger",
        ],
    ),
    ("aws-credentials", &["java-properties"]),
    ("tiered-storage", &["aws-credentials", "bookkeeper-proto", "metadata", "copy-status", "ledger", "managed-ledger"]),
    ("policies", &["avro", "pulsar-proto"]),
    ("authorization", &["pulsar-proto", "policies"]),
    ("kafka-records", &["buffer-pool", "checksum", "pulsar-proto"]),
    ("compaction", &["pulsar-proto", "kafka-records"]),
    ("delayed-delivery", &["bookkeeper-proto", "managed-ledger"]),
    ("transactions", &["pulsar-proto"]),
    ("replication", &["checksum", "pulsar-proto", "managed-ledger"]),
    ("broker-types", &["iso-time", "pulsar-proto", "policies", "authorization", "rate-limit"]),
    ("load-balancer", &["broker-types"]),
    ("scalable", &["pulsar-proto", "broker-types"]),
    (
        "tenancy",
        &["pulsar-proto", "metadata", "cluster-version", "managed-ledger", "policies", "rate-limit", "broker-types"],
    ),
    ("packages", &["pulsar-proto", "bookkeeper-proto", "metadata", "ledger", "broker-types", "tenancy"]),
    (
        "schemas",
        &[
            "iso-time",
            "bookkeeper-proto",
            "pulsar-proto",
            "kafka-records",
            "metadata",
            "cluster-version",
            "ledger",
            "broker-types",
            "tenancy",
        ],
    ),
    (
        "topics",
        &[
            "traces",
            "small-collections",
            "pulsar-proto",
            "bookkeeper-proto",
            "cluster-version",
            "ledger",
            "managed-ledger",
            "policies",
            "kafka-records",
            "compaction",
            "delayed-delivery",
            "replication",
            "transactions",
            "rate-limit",
            "broker-types",
            "tenant-budget",
        ],
    ),
    (
        "broker",
        &[
            "kafka-records",
            "auto-recovery",
            "bookkeeper-proto",
            "checksum",
            "tls",
            "http-client",
            "replication",
            "pulsar-proto",
            "client",
            "metadata",
            "cluster-version",
            "copy-status",
            "leader-election",
            "load-balancer",
            "ledger",
            "managed-ledger",
            "policies",
            "proof",
            "authorization",
            "transactions",
            "rate-limit",
            "broker-types",
            "packages",
            "scalable",
            "schemas",
            "topics",
            "tenancy",
            "tenant-budget",
        ],
    ),
    ("peers", &["tls", "pulsar-proto", "metadata", "cluster-version", "broker", "client"]),
    (
        "network",
        &[
            "authentication",
            "proxy-protocol",
            "tls",
            "connection-limit",
            "rate-limit",
            "tenant-budget",
            "authorization",
            "broker",
            "peers",
        ],
    ),
    ("gateway", &["pulsar-proto", "client", "authentication", "authorization", "broker", "kafka-records"]),
    (
        "pulsar-listener",
        &[
            "kafka-records",
            "gateway",
            "network",
            "tls",
            "connection-limit",
            "pulsar-proto",
            "authentication",
            "authorization",
            "broker",
            "peers",
        ],
    ),
    (
        "websocket",
        &[
            "iso-time",
            "authorization",
            "lenient-json",
            "pulsar-proto",
            "client",
            "rate-limit",
            "broker-types",
            "tenant-budget",
            "network",
        ],
    ),
    (
        "admin",
        &[
            "traces",
            "lenient-json",
            "http-server",
            "pulsar-proto",
            "http-client",
            "authentication",
            "authorization",
            "broker",
            "network",
            "websocket",
        ],
    ),
    (
        "proxy",
        &[
            "proxy-protocol",
            "tls",
            "connection-limit",
            "rate-limit",
            "http-server",
            "pulsar-proto",
            "authentication",
            "client",
            "metadata",
            "tenant-budget",
        ],
    ),
    ("kafka-groups", &[]),
    ("kafka-transactions", &[]),
    (
        "kafka-listener",
        &[
            "tls",
            "connection-limit",
            "rate-limit",
            "pulsar-proto",
            "metadata",
            "policies",
            "authentication",
            "authorization",
            "broker",
            "network",
            "kafka-records",
            "kafka-groups",
            "kafka-transactions",
            "peers",
        ],
    ),
    ("broker-checks", &["conditions", "metadata", "broker"]),
    (
        "web-console",
        &[
            "audit-trail",
            "broker-checks",
            "conditions",
            "avro",
            "client",
            "json-record",
            "lenient-json",
            "pulsar-proto",
            "tls",
            "http-client",
            "http-server",
            "authentication",
            "authorization",
            "broker",
            "network",
            "gateway",
            "admin",
        ],
    ),
    ("mqtt-proto", &[]),
    (
        "mqtt-listener",
        &[
            "telemetry",
            "pulsar-proto",
            "mqtt-proto",
            "metadata",
            "http-server",
            "authentication",
            "authorization",
            "broker",
            "network",
            "gateway",
            "peers",
        ],
    ),
    (
        "rocketmq-listener",
        &[
            "java-properties",
            "telemetry",
            "pulsar-proto",
            "authentication",
            "authorization",
            "broker",
            "network",
            "gateway",
            "peers",
        ],
    ),
    (
        "amqp-listener",
        &[
            "java-properties",
            "admin",
            "lenient-json",
            "telemetry",
            "pulsar-proto",
            "metadata",
            "authentication",
            "authorization",
            "broker",
            "network",
            "gateway",
            "peers",
        ],
    ),
    ("function-model", &["lenient-json", "pulsar-proto"]),
    ("function-scheduler", &[]),
    ("function-runtime", &["yaml-file", "tls", "http-client", "metadata", "function-model"]),
    (
        "metadata-backup",
        &[
            "copy-status",
            "pulsar-proto",
            "bookkeeper-proto",
            "metadata",
            "bookie-server",
            "ledger",
            "managed-ledger",
            "tiered-storage",
            "policies",
            "broker-types",
            "scalable",
            "schemas",
            "tenancy",
        ],
    ),
    (
        "admin-cli",
        &[
            "yaml-file",
            "tls",
            "lenient-json",
            "pulsar-proto",
            "http-client",
            "client",
            "cli-tools",
            "metadata",
            "function-model",
            "function-runtime",
        ],
    ),
    (
        "functions-worker",
        &[
            "copy-status",
            "cluster-version",
            "conditions",
            "bookkeeper-proto",
            "tls",
            "lenient-json",
            "http-client",
            "http-server",
            "pulsar-proto",
            "client",
            "authentication",
            "authorization",
            "broker",
            "admin",
            "metadata",
            "tenant-budget",
            "function-model",
            "function-scheduler",
            "function-runtime",
        ],
    ),
    (
        "hulse-config",
        &[
            "network",
            "http-server",
            "authentication",
            "authorization",
            "bookie",
            "bookkeeper-proto",
            "broker",
            "client",
            "java-properties",
            "managed-ledger",
            "proxy",
            "pulsar-listener",
            "rate-limit",
        ],
    ),
    (
        "source-check",
        &[
            "tls",
            "java-properties",
            "client",
            "cli-common",
            "admin-cli",
            "hulse-config",
            "amqp-listener",
            "kafka-listener",
        ],
    ),
    ("memory-bookie", &["bookkeeper-proto", "ledger"]),
    ("unified-features", &[]),
    ("xtask", &[]),
];

/// Every crate may depend on these.
const FOR_ALL: [&str; 5] = ["patterns", "platform", "runtime", "telemetry", "url-encoding"];

/// These crates assemble the others. They may depend on any crate, and no crate may depend on them.
const TOP_LEVEL: [&str; 4] = ["hulse", "sim", "devtools", "fuzz"];

/// Markers of unfinished work. They are assembled from parts so that this list does not match itself.
const UNFINISHED: [&str; 4] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("todo", "!(")];

/// Signs of code that works only on some systems, and the places of the server that may have it.
const NOT_PORTABLE: [&str; 5] = ["\"/proc", "\"/sys/", "target_os", "os::linux", "OFlags::DIRECT"];
const PLATFORM_MODULES: [&str; 4] =
    ["support/platform/", "support/allocator/", "function-runtime/src/sandbox/", "hulse/src/simulation"];

/// Every state machine has this method.
const STATE_MACHINE: &str = "fn on_event(";

const UNIFIED_FEATURES: &str = "unified-features";

/// Checks the crates of the workspace among `packages`.
pub(super) fn check(packages: &[Package]) -> Result<(), Failed> {
    let members: Vec<&Package> = packages.iter().filter(|package| package.source.is_none()).collect();
    let mut problems = Vec::new();
    for package in &members {
        let name = package.name.as_str();
        let is_member = |name: &&str| members.iter().any(|member| member.name == *name);
        let normal = package.dependencies.iter().filter(|dependency| dependency.kind.is_none());
        problems.extend(wrong_dependencies(name, normal.map(|dependency| &*dependency.name).filter(is_member)));
        // The dependencies of a macro are built for the host, so all libraries would be compiled a second time.
        let is_exempt = name == UNIFIED_FEATURES || package.targets.iter().any(|target| target.kind == ["proc-macro"]);
        if !is_exempt && !package.dependencies.iter().any(|other| other.name == UNIFIED_FEATURES) {
            problems.push(format!("{name}: add `{UNIFIED_FEATURES}` to its dev-dependencies"));
        }
        if name != "hulse" && package.targets.iter().any(|target| target.doctest) {
            problems.push(format!("{name}: set `doctest = false`, and write examples as tests"));
        }
        let directory = package.manifest_path.parent().unwrap_or(Path::new("."));
        let tests = package.targets.iter().filter(|target| target.kind == ["test"]);
        problems.extend(unused_test_files(directory, &tests.map(|target| &*target.src_path).collect::<Vec<_>>()));
        for file in files_in(&directory.join("src")) {
            problems.extend(source_problems(name, &file, &fs::read_to_string(&file).unwrap_or_default()));
        }
    }
    problems.extend(missing_unified_features()?);
    if problems.is_empty() { Ok(()) } else { Err(Failed(problems.join("\n"))) }
}

fn wrong_dependencies<'a>(name: &str, dependencies: impl Iterator<Item = &'a str>) -> Vec<String> {
    let allowed = ALLOWED_DEPENDENCIES.iter().find(|(listed, _)| *listed == name).map(|(_, allowed)| *allowed);
    if allowed.is_none() && !TOP_LEVEL.contains(&name) {
        return vec![format!("{name}: add it to the list of crates in {}", file!())];
    }
    let is_listed = |other: &&str| allowed.map_or(!TOP_LEVEL.contains(other), |allowed| allowed.contains(other));
    let is_allowed = |other: &&str| FOR_ALL.contains(other) || is_listed(other);
    let refuse = |other| format!("{name} must not depend on {other}: see the list in {}", file!());
    dependencies.filter(|other| !is_allowed(other)).map(refuse).collect()
}

/// A crate has at most one integration-test program. A file beside its root that it does not declare would never run.
fn unused_test_files(directory: &Path, programs: &[&Path]) -> Vec<String> {
    let root = match programs {
        [] => String::new(),
        [root] => fs::read_to_string(root).unwrap_or_default(),
        _ => return vec![format!("{}: join the integration tests into one program", directory.display())],
    };
    let tests = directory.join("tests");
    let beside_root = programs.first().and_then(|root| root.parent()).unwrap_or(&tests);
    let is_undeclared = |file: &PathBuf| {
        let declaration = format!("mod {};", file.file_stem().unwrap_or_default().display());
        let is_module = file.parent().is_some_and(|parent| parent == tests || parent == beside_root);
        is_module && is_rust(file) && !programs.contains(&file.as_path()) && !root.contains(&declaration)
    };
    let undeclared = files_in(&tests).into_iter().filter(is_undeclared);
    undeclared.map(|file| format!("{}: no test program declares this module", file.display())).collect()
}

fn source_problems(name: &str, file: &Path, text: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if (file.ends_with("src/lib.rs") || file.ends_with("src/main.rs")) && !text.starts_with("//!") {
        problems.push(format!("{}: begin with a `//!` comment that says what the crate contains", file.display()));
    }
    for (number, line) in (1..).zip(text.lines()) {
        // A marker is not the end of a longer name, such as that of RocketMQ's topic for delayed messages.
        let starts_word = |(at, _): (usize, &str)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
        if let Some(marker) = UNFINISHED.iter().find(|marker| line.match_indices(**marker).any(starts_word)) {
            problems.push(format!("{}:{number}: left-over `{marker}`", file.display()));
        }
        if name == "sim" && line.contains(STATE_MACHINE) {
            problems.push(format!("{}:{number}: the simulator must run the product's state machines", file.display()));
        }
    }
    // clippy cannot ban this macro, because its replacement expands to it.
    let before_tests = text.split("\nmod tests {").next().unwrap_or(text);
    if is_server_code(file) && name != "runtime" && before_tests.contains("tokio::select!") {
        problems.push(format!("{}: use `runtime::select!`, whose choices a simulation can repeat", file.display()));
    }
    if is_server_code(file) && !PLATFORM_MODULES.iter().any(|module| file.to_string_lossy().contains(module)) {
        let signs = NOT_PORTABLE.iter().filter(|sign| before_tests.contains(**sign));
        problems.extend(signs.map(|sign| format!("{}: move the use of `{sign}` to `platform`", file.display())));
    }
    problems
}

/// Compares the libraries and features of the whole workspace with those that `unified-features` selects by itself.
fn missing_unified_features() -> Result<Vec<String>, Failed> {
    let libraries = |selection: &str| -> Result<BTreeSet<String>, Failed> {
        let tree = ["tree", selection, "--edges", "normal,build,dev", "--prefix", "none", "--format", "{p} [{f}]"];
        let listed = String::from_utf8_lossy(&run::output(&run::cargo_program(), &tree)?).into_owned();
        // Only the crates of the workspace are listed with a path.
        let libraries = listed.lines().filter(|line| !line.is_empty() && !line.contains(" (/"));
        Ok(libraries.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
    };
    let (all, unified) = (libraries("--workspace")?, libraries(&format!("--package={UNIFIED_FEATURES}"))?);
    Ok(all.difference(&unified).map(|library| format!("the crate {UNIFIED_FEATURES} lacks {library}")).collect())
}

fn is_server_code(file: &Path) -> bool {
    let is_other = |path: &str| path.starts_with("tools/") || path.starts_with("testing/") || path.contains("tests");
    file.to_string_lossy().rsplit_once("/crates/").is_some_and(|(_, path)| !is_other(path))
}

fn is_rust(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "rs")
}

/// Lists the files in `directory` and below it. A missing directory has none.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_point_down_only() {
        for (name, dependency, problems) in [
            ("broker", "topics", 0),
            ("tenancy", "topics", 1),
            ("broker-types", "metadata", 1),
            ("hulse", "broker", 0),
            ("sim", "hulse", 1),
            ("unlisted", "disk", 1),
        ] {
            assert_eq!(wrong_dependencies(name, [dependency].into_iter()).len(), problems, "{name} on {dependency}");
        }
    }

    #[test]
    fn only_server_code_must_avoid_the_select_of_tokio() {
        for (file, problems) in
            [("crates/hulse/src/a.rs", 1), ("crates/hulse/src/tests.rs", 0), ("crates/tools/a.rs", 0)]
        {
            assert_eq!(
                source_problems("hulse", &Path::new("/").join(file), "tokio::select! {}").len(),
                problems,
                "{file}"
            );
        }
    }

    #[test]
    fn only_platform_modules_may_depend_on_linux() {
        for (file, problems) in [("/crates/hulse/src/a.rs", 1), ("/crates/support/platform/src/a.rs", 0)] {
            assert_eq!(source_problems("a", Path::new(file), r#"read("/proc/stat")"#).len(), problems, "{file}");
        }
    }

    #[test]
    fn the_list_has_no_cycles() {
        for (at, (name, allowed)) in ALLOWED_DEPENDENCIES.iter().enumerate() {
            let below: Vec<&str> = ALLOWED_DEPENDENCIES[..at].iter().map(|(name, _)| *name).collect();
            assert!(allowed.iter().all(|other| below.contains(other)), "{name}");
        }
    }

    #[test]
    fn a_test_file_that_no_program_declares_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let tests = directory.path().join("tests");
        fs::create_dir(&tests).unwrap();
        for (file, text) in [("main.rs", "mod known;"), ("known.rs", ""), ("forgotten.rs", ""), ("data.json", "")] {
            fs::write(tests.join(file), text).unwrap();
        }
        let expected = format!("{}: no test program declares this module", tests.join("forgotten.rs").display());
        assert_eq!(unused_test_files(directory.path(), &[&tests.join("main.rs")]), [expected]);
    }
}
