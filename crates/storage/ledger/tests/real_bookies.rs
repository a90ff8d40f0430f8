//! Tests of the wire client against real Hulse bookies and their wire servers.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bookie::{BookieConfig, LogFolder, Storage, StorageConfig};
use bookie_server::wire::{DiskSpace, Server, Space, TlsConfig, WireConfig, WireStats};
use bookkeeper_proto::wire::LacBlob;
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, BookieId, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId,
    MasterKey,
};
use bytes::Bytes;
use disk::simulated::SimDisk;
use ledger::remote::{Protocol, RemoteBookie, RemoteConfig, RemoteTlsFiles};
use ledger::{BookieAccess, ExplicitLac, Ledgers, LedgersConfig, Quorums};
use metadata::MemoryStore;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;

const LEDGER: LedgerId = LedgerId(7);
const TIMEOUT: Duration = Duration::from_secs(20);

struct FixedSpace;

impl DiskSpace for FixedSpace {
    fn space(&self) -> io::Result<Space> {
        Ok(Space { total_bytes: 100, free_bytes: 60 })
    }
}

/// A bookie on a simulated disk. It must be started and stopped outside any runtime.
struct Bookie {
    server: Server,
    address: String,
    _storage: Arc<Storage>,
}

impl Bookie {
    fn start(seed: u64, tls: Option<TlsConfig>) -> Bookie {
        let folder = LogFolder { path: "/log".to_owned(), disk: Ok(Arc::new(SimDisk::new(seed))) };
        let log = BookieConfig { segment_bytes: 16 << 20, reserve_bytes: 0, ..BookieConfig::default() };
        let config = StorageConfig { log, ..StorageConfig::default() };
        let storage = Arc::new(Storage::open(&config, vec![folder]).unwrap().0);
        let address = "127.0.0.1:0".parse().unwrap();
        let config = WireConfig { address, io_threads: 1, tls, ..WireConfig::default() };
        let stats = Arc::new(WireStats::default());
        let server = Server::start(config, storage.clone(), &stats, Arc::new(FixedSpace)).unwrap();
        Bookie { address: server.local_addr().to_string(), server, _storage: storage }
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn key() -> MasterKey {
    MasterKey::from_password(b"")
}

fn op(entry: i64, recovery: bool) -> AddOp {
    let entry = EntryId(entry);
    let header = EntryHeader { ledger: LEDGER, entry, last_add_confirmed: entry.previous(), length: 100 };
    let payload = Bytes::from(vec![entry.0 as u8; 600]);
    let bytes = EntryBuf::new(&header, &Digester::Crc32c, b"", payload.clone(), crc32c::crc32c(&payload));
    AddOp { ledger: LEDGER, entry, key: key(), recovery, bytes, owner: 0, slot: EnsembleSlotId(0) }
}

fn entry(id: i64) -> Bytes {
    op(id, false).bytes.to_bytes()
}

/// Forwards the results of adds, each with the index of its bookie.
struct CompletionSink(usize, mpsc::UnboundedSender<(usize, AddDone)>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        for done in done {
            let _ = self.1.send((self.0, done));
        }
    }
}

async fn add(client: &RemoteBookie, ops: Vec<AddOp>) -> Vec<Result<Bytes, BookieError>> {
    let (sender, mut completions) = mpsc::unbounded_channel();
    let sink: Arc<dyn AddSink> = Arc::new(CompletionSink(0, sender));
    let mut results: Vec<_> = ops.iter().map(|op| (op.entry, None)).collect();
    ops.into_iter().for_each(|op| client.add(op, &sink));
    for _ in 0..results.len() {
        let (_, done) = timeout(TIMEOUT, completions.recv()).await.unwrap().unwrap();
        results.iter_mut().find(|(entry, _)| *entry == done.entry).unwrap().1 = Some(done.result);
    }
    results.into_iter().map(|(_, result)| result.unwrap()).collect()
}

#[test]
fn everything_a_client_asks_of_a_bookie() {
    for protocol in [Protocol::V2, Protocol::V3] {
        let bookie = Bookie::start(1, None);
        runtime().block_on(async {
            let config = RemoteConfig { protocol, channels: 2, ..RemoteConfig::default() };
            let client = RemoteBookie::new(&bookie.address, config, &tokio::runtime::Handle::current());
            let added = add(&client, (0..100).map(|id| op(id, false)).collect()).await;
            assert_eq!(added, (0..100).map(|id| Ok(entry(id))).collect::<Vec<_>>());

            let all = client.read(LEDGER, EntryId(0), EntryId(99), 1 << 20).await.unwrap();
            assert_eq!(all, (0..100).map(entry).collect::<Vec<_>>());
            let some = client.read(LEDGER, EntryId(90), EntryId(200), 3 * entry(0).len() + 100).await.unwrap();
            assert_eq!(some, (90..90 + some.len() as i64).map(entry).collect::<Vec<_>>());
            assert!((1..=3).contains(&some.len()));
            let absent = client.read(LEDGER, EntryId(100), EntryId(100), 1).await;
            assert_eq!(absent, Err(BookieError::NoEntry { ledger: LEDGER, entry: EntryId(100) }));
            let unknown = client.read(LedgerId(8), EntryId(0), EntryId(0), 1).await;
            assert_eq!(unknown, Err(BookieError::NoLedger { ledger: LedgerId(8) }));
            assert_eq!(client.last_entry(LEDGER).await, Ok(entry(99)));
            assert_eq!(client.list_entries(LEDGER).await.unwrap().count(), 100);
            assert_eq!(client.info().await.unwrap().free_disk_bytes, Some(60));
            client.force(LEDGER).await.unwrap();

            assert_eq!(client.read_lac(LEDGER).await, Ok(EntryId(98)));
            let blob = LacBlob { ledger: LEDGER, lac: EntryId(99) }.encode(&Digester::Crc32c);
            let lac = ExplicitLac { ledger: LEDGER, key: key(), lac: EntryId(99), body: blob };
            client.write_lac(lac).await.unwrap();
            assert_eq!(client.read_lac(LEDGER).await, Ok(EntryId(99)));
            let (lac, next) = client.next_confirmed(LEDGER, EntryId(97), TIMEOUT).await.unwrap();
            assert_eq!((lac, next), (EntryId(99), Some(entry(98))));
            let (lac, next) = client.next_confirmed(LEDGER, EntryId(99), Duration::from_millis(1)).await.unwrap();
            assert_eq!((lac, next), (EntryId(99), None));

            let wrong = client.fence(LEDGER, MasterKey([1; 20])).await;
            assert_eq!(wrong, Err(BookieError::Unauthorized { ledger: LEDGER }));
            let fenced = client.fence(LEDGER, key()).await.unwrap();
            assert_eq!((fenced.last_add_confirmed, fenced.last_entry), (EntryId(98), Some(entry(99))));
            let refused = add(&client, vec![op(100, false)]).await;
            assert_eq!(refused, [Err(BookieError::Fenced { ledger: LEDGER })]);
            assert_eq!(add(&client, vec![op(100, true)]).await, [Ok(entry(100))]);
            let nothing = client.fence(LedgerId(9), key()).await.unwrap();
            assert_eq!((nothing.last_add_confirmed, nothing.last_entry), (EntryId::NONE, None));
        });
        bookie.server.shutdown();
    }
}

/// Creates a client whose ledgers use all three bookies with an ack quorum of two.
fn client(store: &Arc<MemoryStore>, addresses: &[String], seed: u64, runtime: &Runtime) -> Ledgers {
    let reach = |address: &String| {
        let access = RemoteBookie::new(address, RemoteConfig::default(), runtime.handle());
        (BookieId(address.clone()), Arc::new(access) as Arc<dyn BookieAccess>)
    };
    let config = LedgersConfig { quorums: Quorums::new(3, 3, 2).unwrap(), ..LedgersConfig::default() };
    Ledgers::new(store.clone(), addresses.iter().map(reach).collect(), config, StdRng::seed_from_u64(seed))
}

#[test]
fn a_ledger_over_three_bookies_survives_its_writer_and_one_of_them() {
    let mut bookies: Vec<Bookie> = (1..=3).map(|seed| Bookie::start(seed, None)).collect();
    let addresses: Vec<String> = bookies.iter().map(|bookie| bookie.address.clone()).collect();
    let store = Arc::new(MemoryStore::new());
    let runtime = runtime();
    let client = |seed| client(&store, &addresses, seed, &runtime);
    let writing = client(1);
    let (ledger, confirmed) = runtime.block_on(async {
        let mut written = writing.write(Vec::new()).await.unwrap();
        for _ in 0..20 {
            written.add(Bytes::from_static(b"payload")).unwrap();
        }
        while written.last_confirmed() < EntryId(19) {
            timeout(TIMEOUT, written.progress()).await.unwrap();
        }
        (written.ledger(), written.last_confirmed())
    });
    // The writer is gone without closing its ledger, and so is a bookie.
    drop(writing);
    bookies.remove(0).server.shutdown();
    let reading = client(2);
    runtime.block_on(async {
        let handle = reading.open_recover(ledger).await.unwrap();
        assert_eq!(handle.last_confirmed, confirmed);
        let mut next = EntryId(0);
        while next <= confirmed {
            for view in reading.read(ledger, next, confirmed, 1 << 20).await.unwrap() {
                assert_eq!((view.header.entry, view.payload()), (next, Bytes::from_static(b"payload")));
                next = next.next();
            }
        }
    });
    bookies.into_iter().for_each(|bookie| bookie.server.shutdown());
}

#[test]
fn a_reader_follows_a_writer_to_the_end() {
    let bookies: Vec<Bookie> = (1..=3).map(|seed| Bookie::start(seed, None)).collect();
    let addresses: Vec<String> = bookies.iter().map(|bookie| bookie.address.clone()).collect();
    let store = Arc::new(MemoryStore::new());
    let runtime = runtime();
    let (writing, reading) = (client(&store, &addresses, 1, &runtime), client(&store, &addresses, 2, &runtime));
    runtime.block_on(async {
        let mut writer = writing.write(Vec::new()).await.unwrap();
        let mut reader = reading.open_read_only(writer.ledger()).await.unwrap();
        assert!(!reading.follow(&mut reader, Duration::from_millis(10)).await.unwrap(), "nothing is there");
        let write = async {
            for _ in 0..2 {
                writer.add(Bytes::from_static(b"payload")).unwrap();
                while writer.pending() > 0 {
                    writer.progress().await;
                }
            }
        };
        // The second entry carries the LAC of the first; the last entry needs an explicit LAC.
        let (has_news, ()) = tokio::join!(reading.follow(&mut reader, TIMEOUT), write);
        assert_eq!((has_news.unwrap(), reader.last_confirmed), (true, EntryId(0)));
        let (has_news, ()) = tokio::join!(reading.follow(&mut reader, TIMEOUT), writer.send_explicit_lac());
        assert_eq!((has_news.unwrap(), reader.last_confirmed), (true, EntryId(1)));
        let (has_news, last) = tokio::join!(reading.follow(&mut reader, TIMEOUT), writer.close());
        assert_eq!((has_news.unwrap(), reader.last_confirmed), (true, last.unwrap()));
        assert!(!reading.follow(&mut reader, TIMEOUT).await.unwrap(), "it has ended");
    });
    bookies.into_iter().for_each(|bookie| bookie.server.shutdown());
}

/// Writes `NAME.pem` and `NAME.key` for each name, and the certificate of the CA that signs them.
fn certificates(folder: &Path, authority: &str, names: &[&str]) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(folder.join(format!("{authority}.pem")), issuer.pem()).unwrap();
    for name in names {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        std::fs::write(folder.join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

#[test]
fn tls_works_only_with_trusted_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    certificates(folder.path(), "authority", &["bookie", "client"]);
    certificates(folder.path(), "stranger", &[]);
    let config = |require_client_certificate| TlsConfig {
        certificates: at("bookie.pem"),
        key: at("bookie.key"),
        trusted: Some(at("authority.pem")),
        require_client_certificate,
        refresh: None,
        is_required: true,
        ..TlsConfig::default()
    };
    let gone = || Err(BookieError::Gone { ledger: LEDGER });
    for (server, authority, has_identity, works) in [
        (Some(config(false)), "authority.pem", false, true),
        (Some(config(true)), "authority.pem", true, true),
        (Some(config(true)), "authority.pem", false, false),
        (Some(config(false)), "stranger.pem", false, false),
        // The bookie does not offer TLS, and the client does not fall back to plaintext.
        (None, "authority.pem", false, false),
    ] {
        let bookie = Bookie::start(1, server);
        let identity = has_identity.then(|| (at("client.pem"), at("client.key")));
        let tls = RemoteTlsFiles { trusted: at(authority), identity }.open().unwrap();
        runtime().block_on(async {
            let config = RemoteConfig { tls: Some(tls), ..RemoteConfig::default() };
            let client = RemoteBookie::new(&bookie.address, config, &tokio::runtime::Handle::current());
            let added = add(&client, (0..3).map(|id| op(id, false)).collect()).await;
            let expected = (0..3).map(|id| if works { Ok(entry(id)) } else { gone() }).collect::<Vec<_>>();
            assert_eq!(added, expected, "{authority} {has_identity}");
            if works {
                assert_eq!(client.fence(LEDGER, key()).await.unwrap().last_entry, Some(entry(2)));
            }
        });
        bookie.server.shutdown();
    }
    let missing = RemoteTlsFiles { trusted: at("nothing.pem"), identity: None };
    assert!(missing.open().unwrap_err().to_string().contains("nothing.pem"));
}
