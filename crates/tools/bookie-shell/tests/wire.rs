//! Tests of the commands that connect to bookies, against three Hulse bookies with real listeners.

#![expect(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::io::{self, Cursor};
use std::sync::Arc;

use bookie::{BookieConfig, LogFolder, Storage, StorageConfig};
use bookie_server::wire::{DiskSpace, Server, Space, WireConfig, WireStats};
use bookie_shell::{Console, Invocation, Settings};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieId, DigestType, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId,
    LedgerMetadata, LedgerState, MasterKey, Segment,
};
use bytes::Bytes;
use disk::simulated::SimDisk;
use ledger::BookieAccess;
use ledger::remote::{RemoteBookie, RemoteConfig};
use metadata::{ConnectOptions, Expected, MetadataStore, ServiceUri};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;

struct FixedSpace;

impl DiskSpace for FixedSpace {
    fn space(&self) -> io::Result<Space> {
        Ok(Space { total_bytes: 2_000_000, free_bytes: 1_500_000 })
    }
}

/// Three bookies, registered in an in-memory metadata store.
struct Cluster {
    servers: Vec<Server>,
    runtime: Runtime,
    store: Arc<dyn MetadataStore>,
    uri: String,
}

impl Cluster {
    fn new(name: &str) -> Cluster {
        let servers: Vec<Server> = (1..=3).map(server).collect();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let uri = format!("metadata-store:memory:{name}");
        let store = runtime.block_on(async {
            let address = uri.parse::<ServiceUri>().unwrap().store;
            let store = metadata_remote::connect(&address, &ConnectOptions::default()).await.unwrap();
            ledger::initialize(&*store, "2a43c3bd-0f0c-4a53-8f5a-0c0d6c2b9f11").await.unwrap();
            for server in &servers {
                // The registration has no endpoint info, so the id serves as the address.
                let path = format!("/ledgers/available/{}", server.local_addr());
                store.put(&path, Bytes::new(), Expected::Any).await.unwrap();
            }
            store
        });
        Cluster { servers, runtime, store, uri }
    }

    fn id(&self, bookie: usize) -> String {
        self.servers[bookie].local_addr().to_string()
    }

    fn run(&self, line: &str) -> String {
        let settings = Settings::parse(|key| match key {
            "metadataServiceUri" => Some(self.uri.clone()),
            "bookieId" => Some(self.id(0)),
            _ => None,
        });
        let (settings, mut out) = (settings.unwrap(), Vec::new());
        let mut console = Console { out: &mut out, input: &mut Cursor::new("") };
        let invocation = Invocation::parse(line.split_whitespace().map(str::to_owned)).unwrap();
        let result = self.runtime.block_on(bookie_shell::run(&invocation, &settings, &mut console));
        let mut text = String::from_utf8(out).unwrap();
        if let Err(error) = result {
            text += &format!("! {error}\n");
        }
        text
    }

    fn stop(self) {
        self.servers.into_iter().for_each(Server::shutdown);
    }
}

fn server(seed: u64) -> Server {
    let folder = LogFolder { path: "/log".to_owned(), disk: Ok(Arc::new(SimDisk::new(seed))) };
    let log = BookieConfig { segment_bytes: 16 << 20, reserve_bytes: 0, ..BookieConfig::default() };
    let config = StorageConfig { log, ..StorageConfig::default() };
    let storage = Arc::new(Storage::open(&config, vec![folder]).unwrap().0);
    let config = WireConfig { address: "127.0.0.1:0".parse().unwrap(), io_threads: 1, ..WireConfig::default() };
    Server::start(config, storage, &Arc::new(WireStats::default()), Arc::new(FixedSpace)).unwrap()
}

#[test]
fn writing_and_reading_tests_leave_nothing_behind() {
    let cluster = Cluster::new("shell-wire-tests");
    let test = cluster.run("simpletest -ensemble 3 -writeQuorum 2 -ackQuorum 2 -numEntries 100");
    assert_eq!(test, "Ledger ID: 0\n100 entries written to ledger 0. Last entry Id 99\n");
    let too_many = cluster.run("simpletest -e 4 -w 2 -a 2");
    assert_eq!(too_many, "! 3 bookies are writable, but 4 are needed\n");
    assert!(cluster.run("simpletest -e 2 -w 3 -a 2").contains("expected 64 >= ensemble >= write quorum"));
    let sanity = cluster.run("bookiesanity -e 5");
    assert_eq!(sanity, "Read 5 entries from ledger 1\nBookie sanity test succeeded\n");
    assert_eq!(cluster.run("listledgers"), "");
    cluster.stop();
}

#[test]
fn bookieinfo_reports_disk_space() {
    let cluster = Cluster::new("shell-wire-space");
    let mut ids: Vec<String> = (0..3).map(|bookie| cluster.id(bookie)).collect();
    ids.sort();
    let line = |id: &String| {
        let (host, port) = id.rsplit_once(':').unwrap();
        format!("BookieID:{id}, IP:{host}, Port:{port}, Hostname:{host}: \tFree: 1500000(1.5MB)\tTotal: 2000000(2MB)\n")
    };
    let expected = format!(
        "Free disk space info:\n{}Total free disk space in the cluster:\t4500000(4.5MB)\n\
         Total disk capacity in the cluster:\t6000000(6MB)\n",
        ids.iter().map(line).collect::<String>()
    );
    assert_eq!(cluster.run("bookieinfo"), expected);
    cluster.stop();
}

struct CompletionSink(mpsc::UnboundedSender<AddDone>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        done.into_iter().for_each(|done| self.0.send(done).unwrap());
    }
}

/// Writes an open ledger 7 on the first two bookies, with the password `secret` and three entries. The LAC covers only
/// the first entry.
fn write_open_ledger(cluster: &Cluster) {
    let metadata = LedgerMetadata {
        ensemble_size: 2,
        write_quorum: 2,
        ack_quorum: 2,
        state: LedgerState::Open,
        segments: vec![Segment {
            first_entry: EntryId(0),
            bookies: (0..2).map(|bookie| BookieId(cluster.id(bookie))).collect(),
        }],
        digest: Some(DigestType::Crc32),
        password: Some(Bytes::from_static(b"secret")),
        created_ms: None,
        custom: Vec::new(),
        creator_token: None,
    };
    cluster.runtime.block_on(async {
        cluster.store.put("/ledgers/00/0000/L0007", metadata.encode(), Expected::Absent).await.unwrap();
        let (sender, mut completions) = mpsc::unbounded_channel();
        let sink: Arc<dyn AddSink> = Arc::new(CompletionSink(sender));
        for bookie in 0..2 {
            let access = RemoteBookie::new(&cluster.id(bookie), RemoteConfig::default(), &Handle::current());
            for (entry, lac) in [(0, -1), (1, -1), (2, 0)] {
                let (ledger, entry) = (LedgerId(7), EntryId(entry));
                let payload = Bytes::from(format!("entry-{entry}"));
                let length = 7 * (entry.0 as u64 + 1);
                let header = EntryHeader { ledger, entry, last_add_confirmed: EntryId(lac), length };
                let digester = Digester::new(DigestType::Crc32, b"secret");
                let crc = crc32c::crc32c(&payload);
                let bytes = EntryBuf::new(&header, &digester, b"", payload, crc);
                let key = MasterKey::from_password(b"secret");
                access.add(
                    AddOp { ledger, entry, key, recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) },
                    &sink,
                );
                completions.recv().await.unwrap().result.unwrap();
            }
        }
    });
}

#[test]
fn readledger_reads_up_to_the_lac_or_from_one_bookie() {
    let cluster = Cluster::new("shell-wire-entries");
    write_open_ledger(&cluster);
    let line = |entry: i64| format!("--------- Lid=7, Eid={entry}, EntrySize=7 ---------\n");
    assert_eq!(cluster.run("readledger -ledgerid 7"), line(0));
    let bookie = cluster.id(1);
    let alone = |entry: i64| format!("--------- Lid=7, Eid={entry} ---------\n");
    let all = cluster.run(&format!("readledger -l 7 -b {bookie}"));
    assert_eq!(all, format!("{}{}{}", alone(0), alone(1), alone(2)));
    let some = cluster.run(&format!("readledger -l 7 -b {bookie} -fe 2 -le 3"));
    assert_eq!(some, format!("{}Failed to read entry 3 -- no entry 3 in ledger 7\n", alone(2)));
    let none = cluster.run(&format!("readledger -l 7 -b {}", cluster.id(2)));
    assert!(none.contains("request to bookie ") && none.contains(" failed"), "{none}");
    assert!(cluster.run("ledgermetadata -l 7").contains("state=OPEN"));

    // After recovery, all three entries are confirmed.
    let message = |entry: i64| format!("{}entry-{entry}\n", line(entry));
    let recovered = cluster.run("readledger -l 7 -firstentryid 1 -r -msg");
    assert_eq!(recovered, format!("{}{}", message(1), message(2)));
    assert!(cluster.run("ledgermetadata -l 7").contains("state=CLOSED, length=21, lastEntryId=2"));
    assert_eq!(cluster.run("readledger -l 7 -fe 1 -le 1"), line(1));
    assert_eq!(cluster.run("readledger -l 8"), "! there is no ledger 8\n");
    cluster.stop();
}

#[test]
fn recover_copies_entries_to_another_bookie() {
    let cluster = Cluster::new("shell-wire-recover");
    write_open_ledger(&cluster);
    let [leaving, stays, new] = [0, 1, 2].map(|bookie| cluster.id(bookie));
    assert_eq!(cluster.run(&format!("recover -q {leaving},{new}")), "ledgerID: 7\nLedgers to recover: 1\n");
    assert_eq!(cluster.run(&format!("recover -dryrun {new}")), "Ledgers to recover: 0\n");
    // The empty input counts as no.
    let asked = cluster.run(&format!("recover {leaving}"));
    let question = "Are you sure to recover them : (Y or N) ! nothing was changed\n";
    assert_eq!(asked, format!("Bookies : {leaving}\n{question}"));
    assert_eq!(cluster.run(&format!("recover -f -sk {leaving}")), "Recovered ledgers: 0\n");
    assert_eq!(cluster.run(&format!("recover -f -l 8 {leaving}")), "Recovered ledgers: 0\n");
    assert!(cluster.run("ledgermetadata -l 7").contains("state=OPEN"));

    assert_eq!(cluster.run(&format!("recover -f {leaving}")), "Recovered ledgers: 1\n");
    let metadata = cluster.run("ledgermetadata -l 7");
    assert!(metadata.contains("state=CLOSED, length=21, lastEntryId=2"), "{metadata}");
    assert!(metadata.contains(&format!("ensembles={{0=[{new}, {stays}]}}")), "{metadata}");
    let there: String = (0..3).map(|entry| format!("--------- Lid=7, Eid={entry} ---------\n")).collect();
    assert_eq!(cluster.run(&format!("readledger -l 7 -b {new}")), there);

    // When two of the three bookies are excluded, no replacement bookie is left.
    let no_replacement = cluster.run(&format!("recover -f {new},{leaving}"));
    assert_eq!(no_replacement, "! ledger 7 cannot be recovered\n");
    let left = cluster.run(&format!("recover -f -sku {new},{leaving}"));
    assert!(left.starts_with("Ledger 7 is not recovered: too few bookies are free for segment 0"), "{left}");
    assert!(left.ends_with("Recovered ledgers: 0\n! 1 ledgers are not recovered\n"), "{left}");

    let runs = format!("! bookie {stays} is still running: stop it first\n");
    assert_eq!(cluster.run(&format!("decommissionbookie -bookieid {stays}")), runs);
    cluster.stop();
}
