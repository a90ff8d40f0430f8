//! Table tests of the HTTP endpoints against a bookie in a temporary directory.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use bookkeeper_proto::{DigestType, LedgerMetadata, LedgerState, Segment};
use disk::{Disk, RealDisk};
use metadata::{CreateMode, Expected, MemoryStore};
use tower::ServiceExt;

use super::cluster::size_suffix;
use super::*;
use crate::cluster::{Cluster, initialize};
use crate::garbage::{Collector, GarbageConfig, Intervals};
use crate::health::HealthConfig;
use crate::registration::Mode;

struct Fixture {
    _folder: tempfile::TempDir,
    pages: BookieHttpContext,
    _status: watch::Sender<Status>,
}

/// Fake peer bookies, of which only one answers.
struct Scripted;

#[async_trait]
impl Peers for Scripted {
    async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: Option<EntryId>,
    ) -> Result<Vec<(EntryId, Bytes)>, PeerError> {
        if ledger != LedgerId(3) {
            return Err(PeerError::NoLedger { ledger });
        }
        let last = last.map_or(2, |last| last.0.min(2));
        Ok((first.0..=last).map(|entry| (EntryId(entry), Bytes::from(format!("e{entry}\u{e9}")))).collect())
    }

    async fn space(&self, bookie: &BookieId) -> Result<Space, PeerError> {
        if bookie.0 == "me:1" {
            Ok(Space { free: 1_234_567, total: 2_000_000_000 })
        } else {
            Err(PeerError::SpaceUnknown)
        }
    }
}

#[async_trait]
impl BookieRemoval for Scripted {
    fn recover(&self, bookie: BookieId, delete_cookie: bool) {
        assert_eq!((bookie.0.as_str(), delete_cookie), ("dead:1", true));
    }

    async fn decommission(&self, bookie: BookieId) -> Result<(), RemovalRefused> {
        if bookie.0 == "dead:1" { Ok(()) } else { Err(RemovalRefused { reason: format!("bookie {bookie} runs") }) }
    }
}

impl Fixture {
    async fn new(force_read_only: bool) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(folder.path().join("hulse")).unwrap());
        let log = ::bookie::LogFolder { path: folder.path().display().to_string(), disk: Ok(disk) };
        // The test must pass however full the machine's disk is.
        let disk_use = ::bookie::DiskUseConfig { threshold: 1.0, ..::bookie::DiskUseConfig::default() };
        let config = ::bookie::StorageConfig { disk_use, ..::bookie::StorageConfig::default() };
        let storage = Arc::new(Storage::open(&config, vec![log]).unwrap().0);
        let store = Arc::new(MemoryStore::new());
        let root = LedgersRoot::default();
        initialize(&*store, &root, "instance").await.unwrap();
        for path in ["cookies/me:1", "cookies/dead:1", "available/me:1", "available/readonly/full:1"] {
            store.put(&format!("/ledgers/{path}"), Bytes::new(), Expected::Absent).await.unwrap();
        }
        let config = GarbageConfig { passes: 1, max_share: 1.0, always_allowed: 0, reads_per_second: 1000 };
        let cluster = Cluster { root: root.clone(), instance_id: Some("instance".to_owned()) };
        let collector = Collector::new(store.clone(), cluster, "me:1".into(), storage.clone(), config);
        let (sender, status) = watch::channel(Status::Registered(Mode::Writable));
        let pages = BookieHttpContext {
            bookie: "me:1".into(),
            store,
            root,
            health: Arc::new(Health::start(
                storage.clone(),
                HealthConfig { force_read_only, read_only_mode_enabled: true },
            )),
            garbage: Arc::new(GarbageTask::start(
                collector,
                Intervals { deleted_ledgers: None, over_replicated: None },
            )),
            storage,
            status,
            peers: Arc::new(Scripted),
            removal: Arc::new(Scripted),
            lifecycle: Arc::default(),
            wire: Arc::default(),
            settings: Arc::new([("bookiePort", "3181".to_owned())]),
            folders: Arc::new([folder.path().join("hulse")]),
            more_metrics: Arc::new(|| vec![Family::gauge("more", 1.0)]),
        };
        Fixture { _folder: folder, pages, _status: sender }
    }

    async fn ask(&self, method: &str, path: &str, body: &str) -> (StatusCode, String) {
        let request = Request::builder().method(method).uri(path).body(Body::from(body.to_owned())).unwrap();
        let answer = bookie_router(self.pages.clone()).oneshot(request).await.unwrap();
        let status = answer.status();
        let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        // Remove the whitespace of pretty-printed JSON.
        (status, String::from_utf8(body.to_vec()).unwrap().replace("\n", "").replace(": ", ":").replace("  ", ""))
    }

    #[track_caller]
    fn expect(found: (StatusCode, String), line: &str, status: u16, part: &str) {
        assert!(found.0.as_u16() == status && found.1.contains(part), "{line}: {found:?}, not {status} {part}");
    }

    async fn check(&self, cases: &[(&str, &str, u16, &str)]) {
        for (line, body, status, part) in cases {
            let (method, path) = line.split_once(' ').unwrap();
            let path = if path.starts_with('/') { path.to_owned() } else { format!("/api/v1/{path}") };
            Fixture::expect(self.ask(method, &path, body).await, line, *status, part);
        }
    }
}

#[tokio::test]
async fn pages_about_this_bookie() {
    let fixture = Fixture::new(false).await;
    fixture
        .check(&[
            ("GET /heartbeat", "", 200, "OK"),
            ("GET bookie/is_ready", "", 503, "not fully started"),
            ("GET bookie/state", "", 200, "\"running\":false"),
            ("GET config/server_config", "", 200, "{\"bookiePort\":\"3181\"}"),
            ("PUT config/server_config", "{}", 501, "read only at startup"),
            ("GET bookie/info", "", 200, "\"freeSpace\":"),
            ("GET bookie/last_log_mark", "", 200, "{"),
            ("GET bookie/list_disk_file?file_type=journal", "", 200, "{\"journal files\":\""),
            ("GET bookie/list_disk_file", "", 200, "\"index files\":\"\""),
            ("PUT bookie/expand_storage", "", 501, "allowStorageExpansion"),
            ("GET bookie/gc", "", 200, "{\"is_in_force_gc\":\"false\"}"),
            ("PUT bookie/gc", "", 200, "\"Triggered GC on BookieServer:me:1\""),
            ("DELETE bookie/gc", "", 405, "Not allowed method"),
            ("GET bookie/gc_details", "", 200, "[{\"forceCompacting\":"),
            ("GET bookie/gc/suspend_compaction", "", 200, "\"isMajorGcSuspended\":\"false\""),
            ("PUT bookie/gc/suspend_compaction", "{}", 400, "No suspendMajor or suspendMinor"),
            ("PUT bookie/gc/suspend_compaction", "{\"suspendMajor\": true}", 200, "Suspend majorGC on BookieServer"),
            (
                "GET bookie/gc/suspend_compaction",
                "",
                200,
                "\"isMajorGcSuspended\":\"true\",\"isMinorGcSuspended\":\"false\"",
            ),
            ("PUT bookie/gc/resume_compaction", "{\"resumeMajor\": true}", 200, "Resume majorGC on BookieServer"),
            ("GET bookie/gc/suspend_compaction", "", 200, "\"isMajorGcSuspended\":\"false\""),
            ("GET bookie/gc/resume_compaction", "", 404, "resume major or minor"),
            ("GET bookie/entry_location_compact", "", 200, "{}"),
            ("POST bookie/state", "", 404, "Only support GET method"),
            ("GET bookie/nothing", "", 404, ""),
        ])
        .await;
    fixture.pages.lifecycle.is_ready.store(true, Ordering::Relaxed);
    fixture.check(&[("GET bookie/is_ready", "", 200, "OK"), ("GET bookie/state", "", 200, "\"running\":true")]).await;
    fixture.pages.lifecycle.is_stopping.store(true, Ordering::Relaxed);
    fixture
        .check(&[("GET bookie/is_ready", "", 503, ""), ("GET bookie/state", "", 200, "\"shuttingDown\":true")])
        .await;
}

#[tokio::test]
async fn read_only_mode_is_switched_over_http() {
    let fixture = Fixture::new(false).await;
    fixture
        .check(&[
            ("GET bookie/state/readonly", "", 200, "{\"readOnly\":false}"),
            ("GET bookie/sanity", "", 200, "\"passed\":true,\"readOnly\":false"),
            ("PUT bookie/state/readonly", "{\"readOnly\": true}", 200, "{\"readOnly\":true}"),
            ("GET bookie/state", "", 200, "\"readOnly\":true"),
            ("GET bookie/sanity", "", 200, "\"passed\":false,\"readOnly\":true"),
            ("PUT bookie/state/readonly", "{\"readOnly\": false}", 200, "{\"readOnly\":false}"),
            ("PUT bookie/state/readonly", "yes", 400, "expected {"),
            ("DELETE bookie/state/readonly", "", 404, "GET or PUT"),
        ])
        .await;
    assert!(fixture.pages.storage.ledgers().is_empty(), "the test leaves no ledger");
    let forced = Fixture::new(true).await;
    let refused = "Bookie is in forceReadOnly mode";
    forced.check(&[("PUT bookie/state/readonly", "{\"readOnly\": false}", 400, refused)]).await;
}

#[tokio::test]
async fn pages_about_ledgers() {
    let fixture = Fixture::new(false).await;
    let metadata = LedgerMetadata {
        ensemble_size: 1,
        write_quorum: 1,
        ack_quorum: 1,
        state: LedgerState::Closed { last_entry: EntryId(2), length: 9 },
        segments: vec![Segment { first_entry: EntryId(0), bookies: vec!["me:1".into()] }],
        digest: Some(DigestType::Crc32c),
        password: Some(Bytes::from("secret")),
        created_ms: None,
        custom: vec![("application".to_owned(), Bytes::from("pulsar"))],
        creator_token: None,
    };
    for path in ["00/0000/L0003", "000/0000/0000/0000/L0004"] {
        fixture.pages.store.put(&format!("/ledgers/{path}"), metadata.encode(), Expected::Absent).await.unwrap();
    }
    fixture
        .check(&[
            ("GET ledger/list", "", 200, "{\"3\":null,\"4\":null}"),
            ("GET ledger/list?print_metadata=true&page=1", "", 200, "\"lastEntryId\":2"),
            ("GET ledger/list?print_metadata=true&page=2", "", 200, "{}"),
            ("GET ledger/metadata?ledger_id=3", "", 200, "\"allEnsembles\":{\"0\":[{\"id\":\"me:1\"}]}"),
            ("GET ledger/metadata?ledger_id=4", "", 200, "\"customMetadata\":{\"application\":\"cHVsc2Fy\"}"),
            ("GET ledger/metadata?ledger_id=5", "", 500, "no ledger 5"),
            ("GET ledger/metadata?ledger_id=-1", "", 400, "ledger_id=-1"),
            ("GET ledger/metadata", "", 404, "Should be GET method"),
            ("GET ledger/read?ledger_id=3", "", 200, "\"0\":\"e0\u{fffd}\u{fffd}\",\"1\":\"e1"),
            ("GET ledger/read?ledger_id=3&start_entry_id=1&end_entry_id=1", "", 200, "{\"1\":\"e1\u{fffd}\u{fffd}\"}"),
            ("GET ledger/read?ledger_id=3&page=1", "", 200, "\"Entries for page:\":\"1\""),
            ("GET ledger/read?ledger_id=3&start_entry_id=2&end_entry_id=1", "", 500, "conflict with page=-1"),
            ("GET ledger/read?ledger_id=9", "", 500, "no ledger 9"),
            ("GET ledger/read", "", 404, "ledger_id provided"),
            ("DELETE ledger/delete", "", 404, "Should provide ledger_id"),
            ("GET ledger/delete?ledger_id=3", "", 404, "DELETE"),
            ("DELETE ledger/delete?ledger_id=3", "", 200, "\"Deleted ledger:3\""),
            ("DELETE ledger/delete?ledger_id=3", "", 500, "no ledger 3"),
            ("GET ledger/list", "", 200, "{\"4\":null}"),
        ])
        .await;
    let (_, text) = fixture.ask("GET", "/api/v1/ledger/metadata?ledger_id=4", "").await;
    assert!(!text.contains("secret") && !text.contains("c2VjcmV0"), "{text}");
}

#[tokio::test]
async fn pages_about_the_cluster() {
    let fixture = Fixture::new(false).await;
    fixture
        .check(&[
            ("GET bookie/list_bookies", "", 200, "{\"me:1\":null}"),
            ("GET bookie/list_bookies?type=ro", "", 200, "{\"full:1\":null}"),
            ("GET bookie/list_bookies?print_hostnames=true", "", 200, "{\"me:1\":\"me\"}"),
            ("GET bookie/list_bookie_info", "", 200, "\"me:1\":\":{Free:1234567(1.234MB), Total:2000000000(2GB)},\""),
            ("GET bookie/list_bookie_info", "", 200, "\"ClusterInfo:\":\"{Free:1234567(1.234MB)"),
            ("GET bookie/cluster_info", "", 200, "\"totalBookiesCount\":2,\"unavailableBookiesCount\":0"),
            ("GET bookie/cluster_info", "", 200, "\"auditorElected\":false"),
            ("GET autorecovery/status", "", 200, "{\"enabled\":true}"),
            ("PUT autorecovery/status", "", 400, "'enabled' not found"),
            ("PUT autorecovery/status?enabled=false", "", 200, "{\"enabled\":false}"),
            ("PUT autorecovery/status?enabled=true", "", 200, "{\"enabled\":true}"),
            ("GET autorecovery/who_is_auditor", "", 404, "No auditor elected"),
            ("GET autorecovery/list_under_replicated_ledger", "", 404, "No under replicated ledgers found"),
            ("GET autorecovery/lost_bookie_recovery_delay", "", 404, "Exception when get"),
            ("PUT autorecovery/lost_bookie_recovery_delay", "{\"delay_seconds\": 7}", 200, "to 7"),
            ("GET autorecovery/lost_bookie_recovery_delay", "", 200, "lostBookieRecoveryDelay value:7"),
            ("PUT autorecovery/trigger_audit", "", 200, "Success trigger audit."),
            ("PUT autorecovery/decommission", "{\"bookie_src\": \"me:1\"}", 404, "bookie me:1 runs"),
            ("PUT autorecovery/decommission", "{\"bookie_src\": \"x/y\"}", 404, "does not name a bookie"),
            ("PUT autorecovery/decommission", "{}", 404, "not contains bookie_src"),
            ("GET autorecovery/decommission", "", 404, "Should be PUT"),
            ("PUT autorecovery/decommission", "{\"bookie_src\": \"dead:1\"}", 200, "command dead:1"),
            ("PUT autorecovery/bookie", "{\"bookie_src\": [\"dead:1\"], \"delete_cookie\": true}", 200, "Success send"),
            ("PUT autorecovery/bookie", "{\"bookie_src\": []}", 404, "ERROR parameters"),
            ("PUT autorecovery/bookie", "nonsense", 404, "ERROR parameters"),
            ("GET autorecovery/bookie", "", 404, "Should be PUT"),
        ])
        .await;
    let base = "/ledgers/underreplication";
    let text = Bytes::from("replica: \"dead:1\"\nctime: 1796006467049\n");
    let ledger = format!("{base}/ledgers/0000/0000/0000/000c/urL0000000012");
    fixture.pages.store.put(&ledger, text, Expected::Absent).await.unwrap();
    let vote = Bytes::from("bookieId: \"auditor:1\"\n");
    fixture.pages.store.put(&format!("{base}/auditorelection"), vote.clone(), Expected::Absent).await.unwrap();
    fixture
        .pages
        .store
        .create(&format!("{base}/auditorelection/V_"), vote, CreateMode::EphemeralSequential)
        .await
        .unwrap();
    fixture
        .check(&[
            ("GET autorecovery/list_under_replicated_ledger", "", 200, "[12]"),
            ("GET autorecovery/list_under_replicated_ledger?printmissingreplica", "", 200, "{\"12\":[\"dead:1\"]}"),
            ("GET autorecovery/list_under_replicated_ledger?missingreplica=me:1", "", 404, "No under"),
            ("GET autorecovery/who_is_auditor", "", 200, "Auditor:auditor:1"),
            ("GET bookie/cluster_info", "", 200, "\"auditorId\":\"auditor:1\",\"clusterUnderReplicated\":true"),
        ])
        .await;
}

#[tokio::test]
async fn metrics_have_the_names_that_dashboards_use() {
    let fixture = Fixture::new(false).await;
    let (status, text) = fixture.ask("GET", "/metrics", "").await;
    assert_eq!(status, StatusCode::OK);
    for name in [
        "bookie_SERVER_STATUS 1.0",
        "bookie_ledger_writable_dirs 1.0",
        "bookie_ledgers_count 0.0",
        "bookie_entries_count 0.0",
        "bookie_read_cache_size ",
        "bookie_journal_JOURNAL_QUEUE_SIZE{journalIndex=\"0\"} 0.0",
        "_usage ",
        "more 1.0",
        "bookkeeper_server_ADD_ENTRY_REQUEST_count{success=\"true\"} 0.0",
        "bookkeeper_server_READ_ENTRY{success=\"false\",quantile=\"0.9999\"} 0.0",
        "bookkeeper_server_ADD_ENTRY_IN_PROGRESS 0.0",
        "bookie_journal_JOURNAL_SYNC{success=\"true\",journalIndex=\"0\",quantile=\"0.99\"} 0.0",
    ] {
        assert!(text.contains(name), "{name}: {text}");
    }
    fixture.check(&[("PUT /metrics", "", 403, "PUT is forbidden")]).await;
}

#[tokio::test]
async fn a_forced_collection_ends() {
    let fixture = Fixture::new(false).await;
    fixture.check(&[("PUT bookie/gc", "{\"forceMajor\": true}", 200, "Triggered GC")]).await;
    while fixture.pages.garbage.stats().passes.load(Ordering::Relaxed) == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    while fixture.ask("GET", "/api/v1/bookie/gc", "").await.1.contains("true") {
        tokio::task::yield_now().await;
    }
}

#[test]
fn sizes_are_formatted_as_in_bookkeeper() {
    for (bytes, shown) in [
        (0, ""),
        (999, ""),
        (1000, "(1KB)"),
        (1_234_567, "(1.234MB)"),
        (2_000_000_000, "(2GB)"),
        (999_999_999_999, "(999.999GB)"),
        (5_120_000_000_000_000, "(5120TB)"),
    ] {
        assert_eq!(size_suffix(bytes), shown, "{bytes}");
    }
}

#[tokio::test]
async fn pages_of_a_process_without_a_bookie() {
    let fixture = Fixture::new(false).await;
    let pages = AutoRecoveryHttpContext {
        store: fixture.pages.store.clone(),
        root: fixture.pages.root.clone(),
        removal: Arc::new(Scripted),
        settings: Arc::new([("rereplicationEntryBatchSize", "10".to_owned())]),
        metrics: Arc::new(|| vec![Family::counter("replication_worker_NUM_ENTRIES_READ", 7.0)]),
    };
    for (path, status, part) in [
        ("/heartbeat", 200, "OK"),
        ("/metrics", 200, "replication_worker_NUM_ENTRIES_READ 7.0"),
        ("/api/v1/config/server_config", 200, "rereplicationEntryBatchSize"),
        ("/api/v1/autorecovery/status", 200, "\"enabled\": true"),
        ("/api/v1/bookie/state", 404, ""),
    ] {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        let answer = auto_recovery_router(pages.clone()).oneshot(request).await.unwrap();
        let found = answer.status();
        let body = axum::body::to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        Fixture::expect((found, String::from_utf8(body.to_vec()).unwrap()), path, status, part);
    }
}
