//! Runs command lines against an in-memory metadata store and checks their output.

#![expect(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::io::Cursor;
use std::sync::Arc;

use bookie_shell::{Console, Invocation, Settings};
use bookkeeper_proto::service_info::{BOOKIE_RPC, Endpoint};
use bookkeeper_proto::{BookieId, Cookie, DigestType, EntryId, LedgerMetadata, LedgerState, Segment, ServiceInfo};
use bytes::Bytes;
use metadata::{ConnectOptions, Expected, MetadataStore, ServiceUri};

/// An in-memory metadata store and the URI under which the shell finds it.
struct Cluster(Arc<dyn MetadataStore>, String);

impl Cluster {
    /// Creates an empty store.
    async fn empty(name: &str) -> Cluster {
        let uri = format!("metadata-store:memory:{name}");
        let address = uri.parse::<ServiceUri>().unwrap().store;
        Cluster(metadata_remote::connect(&address, &ConnectOptions::default()).await.unwrap(), uri)
    }

    /// Creates a cluster with one writable, one read-only and one stopped bookie.
    async fn new(name: &str) -> Cluster {
        let cluster = Cluster::empty(name).await;
        ledger::initialize(&*cluster.0, "2a43c3bd-0f0c-4a53-8f5a-0c0d6c2b9f11").await.unwrap();
        let endpoint = |id: &str, port, protocol: &str| Endpoint {
            id: id.to_owned(),
            host: "127.0.0.1".to_owned(),
            port,
            protocol: protocol.to_owned(),
            auth: Vec::new(),
            extensions: Vec::new(),
        };
        let endpoints = vec![endpoint("httpserver", 8000, "http"), endpoint("bookie", 3181, BOOKIE_RPC)];
        let info = ServiceInfo { endpoints, properties: Default::default() };
        cluster.put("/ledgers/available/bookie-1", &info.encode()).await;
        cluster.put("/ledgers/available/readonly/127.0.0.1:3182", b"").await;
        for bookie in ["bookie-1", "127.0.0.1:3182", "gone"] {
            let path = format!("/ledgers/cookies/{bookie}");
            cluster.put(&path, cookie(bookie).encode().as_bytes()).await;
        }
        cluster
    }

    async fn put(&self, path: &str, value: &[u8]) {
        self.0.put(path, Bytes::copy_from_slice(value), Expected::Any).await.unwrap();
    }

    /// Runs a command and returns its output, followed by the error if there is one.
    async fn run(&self, line: &str) -> String {
        self.answering(line, "").await
    }

    /// Like `run`, with `typed` as the standard input.
    async fn answering(&self, line: &str, typed: &str) -> String {
        let settings = Settings::parse(|key| (key == "metadataServiceUri").then(|| self.1.clone())).unwrap();
        let mut out = Vec::new();
        let mut input = Cursor::new(typed.to_owned());
        let mut console = Console { out: &mut out, input: &mut input };
        let result = match Invocation::parse(line.split_whitespace().map(str::to_owned)) {
            Ok(invocation) => bookie_shell::run(&invocation, &settings, &mut console).await,
            Err(error) => Err(error),
        };
        let mut text = String::from_utf8(out).unwrap();
        if let Err(error) = result {
            text += &format!("! {error}\n");
        }
        text
    }

    async fn check(&self, line: &str, expected: &str) {
        assert_eq!(self.run(line).await, expected, "{line}");
    }
}

fn cookie(bookie: &str) -> Cookie {
    Cookie {
        bookie: BookieId::from(bookie),
        journal_folders: vec!["/j".to_owned()],
        ledger_folders: vec!["/l".to_owned()],
        index_folders: None,
        instance_id: Some("2a43".to_owned()),
    }
}

fn ledger(state: LedgerState, bookies: [&str; 2]) -> LedgerMetadata {
    LedgerMetadata {
        ensemble_size: 2,
        write_quorum: 2,
        ack_quorum: 1,
        state,
        segments: vec![Segment { first_entry: EntryId(0), bookies: bookies.map(BookieId::from).to_vec() }],
        digest: Some(DigestType::Hmac),
        password: Some(Bytes::from_static(b"golden")),
        created_ms: None,
        custom: vec![("application".to_owned(), Bytes::from_static(b"pulsar"))],
        creator_token: Some(5),
    }
}

#[tokio::test]
async fn ledgers() {
    let cluster = Cluster::new("ledgers").await;
    let open = ledger(LedgerState::Open, ["a:1", "b:1"]);
    let closed = ledger(LedgerState::Closed { last_entry: EntryId(9), length: 100 }, ["a:1", "c:1"]);
    cluster.put("/ledgers/00/0000/L0007", &open.encode()).await;
    cluster.put("/ledgers/000/0000/0050/0000/L0000", &closed.encode()).await;

    let open = "LedgerMetadata{formatVersion=3, ensembleSize=2, writeQuorumSize=2, ackQuorumSize=1, state=OPEN, \
                digestType=MAC, password=base64:Z29sZGVu, ensembles={0=[a:1, b:1]}, \
                customMetadata={application=base64:cHVsc2Fy}}";
    let closed = "LedgerMetadata{formatVersion=3, ensembleSize=2, writeQuorumSize=2, ackQuorumSize=1, state=CLOSED, \
                  length=100, lastEntryId=9, digestType=MAC, password=base64:Z29sZGVu, ensembles={0=[a:1, c:1]}, \
                  customMetadata={application=base64:cHVsc2Fy}}";
    cluster.check("listledgers", "ledgerID: 7\nledgerID: 5000000000\n").await;
    cluster.check("-ledgeridformat hex listledgers", "ledgerID: 7\nledgerID: 12a05f200\n").await;
    cluster.check("listledgers -l hex", "ledgerID: 7\nledgerID: 12a05f200\n").await;
    cluster.check("listledgers -bookieid c:1", "ledgerID: 5000000000\n").await;
    cluster.check("listledgers -bookieid d:1 -m", "").await;
    cluster.check("listledgers -m", &format!("ledgerID: 7\n{open}\nledgerID: 5000000000\n{closed}\n")).await;
    cluster.check("ledgermetadata -ledgerid 7", &format!("ledgerID: 7\n{open}\n")).await;
    cluster.check("ledgermetadata -l 8", "! there is no ledger 8\n").await;
    cluster.check("ledgermetadata", "! option `-ledgerid` must be given\n").await;
    cluster.check("ledgermetadata -l x", "! invalid ledger id `x`: expected a whole number of at least 0\n").await;

    let question = "Are your sure to delete Ledger : 7? (Y or N) ";
    assert_eq!(cluster.answering("deleteledger -l 7", "").await, question);
    assert_eq!(
        cluster.answering("deleteledger -l 7", "perhaps\nno\n").await,
        format!("{question}Invalid input: perhaps\n{question}")
    );
    cluster.check("listledgers", "ledgerID: 7\nledgerID: 5000000000\n").await;
    assert_eq!(cluster.answering("deleteledger -l 7", "y\n").await, question);
    cluster.check("listledgers", "ledgerID: 5000000000\n").await;
    cluster.check("deleteledger -l 7 -f", "! there is no ledger 7\n").await;
    cluster.check("deleteledger -l 5000000000 -force", "").await;
    cluster.check("listledgers", "").await;
}

#[tokio::test]
async fn ledger_metadata_through_a_file() {
    let cluster = Cluster::new("ledger-metadata-through-a-file").await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("dump");
    let path = path.to_str().unwrap();
    // Metadata in format version 1 is dumped and restored byte for byte.
    let bytes = b"BookieMetadataFormatVersion\t1\n1\n1\n0\n0\ta:1";
    cluster.put("/ledgers/00/0000/L0007", bytes).await;
    cluster.check(&format!("ledgermetadata -l 7 -dumptofile {path}"), "").await;
    assert_eq!(std::fs::read(path).unwrap(), bytes);

    let already = "! ledger 7 has metadata already: `-update` replaces it, but the ledger must not be in use\n";
    cluster.check(&format!("ledgermetadata -l 7 -restorefromfile {path}"), already).await;
    let updated = "successfully updated ledger metadata 7\n";
    cluster.check(&format!("ledgermetadata -l 7 -restorefromfile {path} -update"), updated).await;
    cluster.check(&format!("ledgermetadata -l 8 -restorefromfile {path}"), "").await;
    let line = "LedgerMetadata{formatVersion=1, ensembleSize=1, writeQuorumSize=1, ackQuorumSize=1, state=OPEN, \
                ensembles={0=[a:1]}, customMetadata={}}";
    cluster.check("ledgermetadata -l 8", &format!("ledgerID: 8\n{line}\n")).await;

    std::fs::write(path, "nonsense").unwrap();
    let printed = cluster.run(&format!("ledgermetadata -l 9 -restorefromfile {path}")).await;
    assert!(printed.contains("expected `BookieMetadataFormatVersion`"), "{printed}");
    cluster.check("ledgermetadata -l 9", "! there is no ledger 9\n").await;
}

#[tokio::test]
async fn bookies() {
    let cluster = Cluster::new("bookies").await;
    let first = "BookieID:bookie-1, IP:127.0.0.1, Port:3181, Hostname:127.0.0.1\n";
    let second = "BookieID:127.0.0.1:3182, IP:127.0.0.1, Port:3182, Hostname:127.0.0.1\n";
    let third = "BookieID:gone, IP:UNKNOWN, Port:0, Hostname:UNKNOWN\n";
    let writable = format!("ReadWrite Bookies :\n{first}");
    let read_only = format!("Readonly Bookies :\n{second}");
    let all = format!("All Bookies :\n{second}{first}{third}");
    cluster.check("listbookies -rw", &writable).await;
    cluster.check("listbookies -ro -h", &read_only).await;
    cluster.check("listbookies -readonly -readwrite", &format!("{writable}{read_only}")).await;
    cluster.check("listbookies", &format!("{writable}{read_only}{all}")).await;
    Cluster::empty("bookies-empty").await.check("listbookies", "No bookie exists!\n").await;

    let endpoints = "BookiedId: bookie-1\n\
                     Endpoint: httpserver\nProtocol: http\nAddress: 127.0.0.1 : 8000\nAuth: []\nExtensions: []\n\
                     Endpoint: bookie\nProtocol: bookie-rpc\nAddress: 127.0.0.1 : 3181\nAuth: []\nExtensions: []\n";
    cluster.check("endpointinfo -b bookie-1", endpoints).await;
    let down = "BookiedId: gone\n! Bookie did not publish any endpoint info. Maybe it is down\n";
    cluster.check("endpointinfo -bookieid gone", down).await;
    let unknown = "! Bookie x does not exist, only [127.0.0.1:3182, bookie-1, gone]\n";
    cluster.check("endpointinfo -b x", unknown).await;

    let info = "--------- Cluster Info ---------\n{\n  \"auditorElected\" : false,\n  \"auditorId\" : \"\",\n  \
                \"clusterUnderReplicated\" : false,\n  \"ledgerReplicationEnabled\" : true,\n  \
                \"totalBookiesCount\" : 3,\n  \"writableBookiesCount\" : 1,\n  \"readonlyBookiesCount\" : 1,\n  \
                \"unavailableBookiesCount\" : 1\n}\n";
    cluster.check("clusterinfo", info).await;
}

#[tokio::test]
async fn cookies() {
    let cluster = Cluster::new("cookies").await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("cookie");
    let path = path.to_str().unwrap();
    let saved = format!("Successfully saved the generated cookie to {path}\n");
    cluster.check(&format!("cookie_generate -j /j1,/j2 -l /l1,/l2 -ix /i -o {path} h:3181"), &saved).await;
    let text = "5\nbookieHost: \"h:3181\"\njournalDir: \"/j1,/j2\"\nledgerDirs: \"2\\t/l1\\t/l2\"\n\
                instanceId: \"2a43c3bd-0f0c-4a53-8f5a-0c0d6c2b9f11\"\nindexDirs: \"1\\t/i\"\n";
    assert_eq!(std::fs::read_to_string(path).unwrap(), text);

    cluster
        .check(&format!("cookie_update -cf {path} h:3181"), "! Cookie not found for bookie 'h:3181' to update\n")
        .await;
    cluster.check("cookie_get h:3181", "! Cookie not found for bookie 'h:3181'\n").await;
    cluster.check(&format!("cookie_create -cf {path} h:3181"), "").await;
    cluster.check("cookie_get h:3181", &format!("Cookie for bookie 'h:3181' is:\n---\n{text}\n---\n")).await;
    let exists = "! Cookie already exist for bookie 'h:3181'\n";
    cluster.check(&format!("cookie_create --cookie-file {path} h:3181"), exists).await;
    cluster.check(&format!("cookie_update -cf {path} h:3181"), "").await;
    cluster.check("cookie_delete h:3181", "").await;
    cluster.check("cookie_delete h:3181", "! Cookie not found for bookie 'h:3181'\n").await;
    std::fs::write(path, "x").unwrap();
    let refused = cluster.run(&format!("cookie_create -cf {path} h:3181")).await;
    assert!(refused.starts_with("! cannot parse"), "{refused}");
}

#[tokio::test]
async fn auto_recovery() {
    let cluster = Cluster::new("auto-recovery").await;
    cluster.check("autorecovery", "Autorecovery is enabled.\n").await;
    cluster.check("autorecovery -e", "Autorecovery already enabled. Doing nothing\n").await;
    cluster.check("autorecovery -d", "Disabling autorecovery\n").await;
    assert!(cluster.0.exists("/ledgers/underreplication/disable").await.unwrap());
    cluster.check("autorecovery -disable", "Autorecovery already disabled. Doing nothing\n").await;
    cluster.check("autorecovery", "Autorecovery is disabled.\n").await;
    cluster.check("autorecovery -enable", "Enabling autorecovery\n").await;
    cluster.check("autorecovery", "Autorecovery is enabled.\n").await;

    let both = "! One and only one of -get and -set must be specified\n";
    cluster.check("lostbookierecoverydelay", both).await;
    cluster.check("lostbookierecoverydelay -g -s 5", both).await;
    cluster.check("lostbookierecoverydelay -s 60", "Successfully set LostBookieRecoveryDelay value in ZK: 60\n").await;
    cluster.check("lostbookierecoverydelay -get", "LostBookieRecoveryDelay value in ZK: 60\n").await;

    cluster.check("whoisauditor", "! No auditor elected\n").await;
    let no_auditor = "No auditor is elected: the next one will check for lost bookies when it starts\n";
    cluster.check("triggeraudit", no_auditor).await;
    let delay = "/ledgers/underreplication/lostBookieRecoveryDelay";
    assert_eq!(cluster.0.get(delay).await.unwrap().unwrap().stat.version, 1);
    let election = "/ledgers/underreplication/auditorelection";
    cluster.put(&format!("{election}/V_0000000002"), b"bookieId: \"b:1\"\n").await;
    cluster.put(&format!("{election}/V_0000000001"), b"bookieId: \"a:1\"\n").await;
    cluster.check("whoisauditor", "Auditor: a:1\n").await;
    cluster.check("triggeraudit", "The auditor a:1 is now checking for lost bookies\n").await;

    cluster.check("listunderreplicated", "Under replicated ledger count: 0\n").await;
    cluster.check("queryautorecoverystatus", "CurrentRecoverLedgerInfo:\n\t No Ledger is being recovered.\n").await;
    let marks = "/ledgers/underreplication/ledgers";
    let text = b"replica: \"a:1\"\nreplica: \"b:1\"\nctime: 1796005547176\n";
    cluster.put(&format!("{marks}/0000/0000/0000/0007/urL0000000007"), text).await;
    cluster.put(&format!("{marks}/0000/0001/2a05/f200/urL5000000000"), b"replica: \"c:1\"\n").await;
    cluster.put("/ledgers/underreplication/locks/urL0000000007", b"bookieId: \"worker\"\n").await;
    cluster
        .check("listunderreplicated", "7\n\tCtime : 1796005547176\n5000000000\nUnder replicated ledger count: 2\n")
        .await;
    let details = "7\n\tCtime : 1796005547176\n\tMissingReplica : a:1\n\tMissingReplica : b:1\n\
                   \tReplicationWorkerId : worker\nUnder replicated ledger count: 1\n";
    cluster.check("listunderreplicated -mr a:1 -pmr -prw", details).await;
    cluster.check("listunderreplicated -emr a:1 -c", "Under replicated ledger count: 1\n").await;
    cluster.check("listunderreplicated -mr a:1 -emr b:1", "Under replicated ledger count: 0\n").await;
    cluster.check("queryautorecoverystatus", "CurrentRecoverLedgerInfo:\n\tLedgerId:7\tBookieId:worker\n").await;

    let runs = "! bookie bookie-1 is still running: stop it first\n";
    cluster.check("decommissionbookie -bookieid bookie-1", runs).await;
    let decommissioned = "Ledgers of bookie gone that are not replicated yet: 0\n\
                          The ledgers stored in the given decommissioning bookie: gone are properly replicated\n\
                          Cookie of the decommissioned bookie: gone is deleted successfully\n";
    cluster.check("decommissionbookie -bookieid gone", decommissioned).await;
    assert!(!cluster.0.exists("/ledgers/cookies/gone").await.unwrap());
    cluster.put("/ledgers/underreplication/disable", b"").await;
    let disabled =
        "! auto-recovery is disabled in this cluster, so the ledgers of bookie gone would not be re-replicated\n";
    cluster.check("decommissionbookie -bookieid gone", disabled).await;
}

#[tokio::test]
async fn cluster_is_initialized_formatted_and_nuked() {
    let cluster = Cluster::empty("the-life-of-a-cluster-empty").await;
    let uri = &cluster.1;
    let without = "! `/ledgers/INSTANCEID` does not exist: initialize the cluster first (`initnewcluster`)\n";
    cluster.check("whatisinstanceid", without).await;
    let printed = cluster.run("initnewcluster").await;
    assert!(printed.contains("Successfully initiated cluster."), "{printed}");
    let id = cluster.run("whatisinstanceid").await;
    let first_id = id.trim().rsplit(' ').next().unwrap().to_owned();
    assert_eq!(id, format!("Metadata Service Uri: {uri} InstanceId: {first_id}\n"));
    assert_eq!(first_id.len(), 36);
    let again = cluster.run("initnewcluster").await;
    assert!(again.ends_with("! Ledger root path: /ledgers already exists\n"), "{again}");

    cluster.put("/ledgers/00/0000/L0007", b"x").await;
    cluster.put("/ledgers/idgen/ID-0000000007", b"").await;
    cluster.put("/ledgers/cookies/a:1", b"x").await;
    cluster.put("/ledgers/available/a:1", b"").await;
    let nothing = "! a cluster already exists; nothing was changed\n";
    cluster.check("metaformat -n", nothing).await;
    let asked = cluster.answering("metaformat", "N\n").await;
    assert!(asked.starts_with("Ledger root already exists.") && asked.ends_with(nothing), "{asked}");
    assert!(cluster.0.exists("/ledgers/00/0000/L0007").await.unwrap());
    cluster.check("metaformat -n -f", "Successfully formatted BookKeeper metadata\n").await;
    for (path, expected) in [
        ("/ledgers/00", false),
        ("/ledgers/idgen", false),
        ("/ledgers/cookies", false),
        ("/ledgers/available/a:1", true),
    ] {
        assert_eq!(cluster.0.exists(path).await.unwrap(), expected, "{path}");
    }
    let id = cluster.run("whatisinstanceid").await;
    assert!(!id.contains(&first_id), "a new cluster has a new id: {id}");

    let id = id.trim().rsplit(' ').next().unwrap().to_owned();
    let nuke = |options: &str| format!("nukeexistingcluster {options}");
    let one = "! Either force option or instanceid should be specified (but no both)\n";
    cluster.check(&nuke("-p /ledgers"), one).await;
    cluster.check(&nuke(&format!("-p /ledgers -f -i {id}")), one).await;
    let root = "! Provided ledgerRootPath : /other is not matching with config's ledgerRootPath: /ledgers, so exiting \
                nuke operation\n";
    cluster.check(&nuke("-p /other -f"), root).await;
    let wrong = format!("! Provided InstanceId : {first_id} is not matching with cluster InstanceId in ZK: {id}\n");
    cluster.check(&nuke(&format!("-p /ledgers -i {first_id}")), &wrong).await;
    let running = "! Bookies are still up and connected to this cluster, stop all bookies before nuking the cluster\n";
    cluster.check(&nuke(&format!("-p /ledgers -i {id}")), running).await;
    cluster.0.delete("/ledgers/available/a:1", Expected::Any).await.unwrap();
    cluster.put("/ledgers/mine", b"").await;
    let strange = "! Found unexpected znode : mine under ledgersRootPath : /ledgers so exiting nuke operation\n";
    cluster.check(&nuke("-p /ledgers -f"), strange).await;
    cluster.0.delete("/ledgers/mine", Expected::Any).await.unwrap();
    let nuked = format!("Successfully nuked existing cluster, {uri} ledger root path: /ledgers\n");
    cluster.check(&nuke(&format!("-p /ledgers -i {id}")), &nuked).await;
    assert!(!cluster.0.exists("/ledgers").await.unwrap());
}

#[tokio::test]
async fn unsupported_commands_explain_why() {
    let cluster = Cluster::new("what-is-not-here-says-so").await;
    for line in ["forceauditchecks -calc", "readjournal -m 5", "rebuild-db-ledgers-index -v"] {
        let name = line.split(' ').next().unwrap();
        let printed = cluster.run(line).await;
        assert!(printed.starts_with(&format!("! {name}: this command ")), "{printed}");
        let help = cluster.run(&format!("help {name}")).await;
        assert!(help.contains(" Not supported: "), "{help}");
    }
    let help = cluster.run("help").await;
    assert!(help.contains("       listledgers "), "{help}");
    assert!(
        help.lines().any(|line| line.trim().starts_with("readjournal ") && line.ends_with("(not supported)")),
        "{help}"
    );
    let options = "listledgers: List all ledgers of the cluster (this may take a long time)\n\
                   Usage: hulse shell listledgers [options]\n  \
                   -m, --meta                       Print metadata\n  \
                   --bookieid VALUE                 Only ledgers with entries on this bookie\n  \
                   -l, --ledgerIdFormatter VALUE    long, hex or uuid; overrides -ledgeridformat\n";
    cluster.check("help listledgers", options).await;
    cluster.check("listledgers -help", options).await;
}
