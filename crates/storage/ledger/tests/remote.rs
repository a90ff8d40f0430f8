//! Tests of the wire client against a scripted fake bookie.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::service_info::{BOOKIE_RPC, Endpoint};
use bookkeeper_proto::wire::{
    BookieInfo, DEFAULT_MAX_FRAME_BYTES, Envelope, FrameSplitter, Output, ReadAccount, ReadMode, Request, RequestFrame,
    Response, Status, decode_request, encode_response,
};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, BookieId, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId,
    LedgersRoot, MasterKey, Remedy, ServiceInfo,
};
use bytes::{Bytes, BytesMut};
use ledger::directory::RemoteBookies;
use ledger::remote::{Protocol, RemoteBookie, RemoteConfig};
use ledger::{BookieAccess, ExplicitLac};
use metadata::{Expected, MemoryStore, MetadataStore};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

const LEDGER: LedgerId = LedgerId(7);
const KEY: MasterKey = MasterKey([5; 20]);
const TIMEOUT: Duration = Duration::from_secs(20);

/// What the fake bookie does with a request.
enum Act {
    Answer(Vec<(Envelope, Response)>),
    Close,
    Garbage,
}

/// Decides the response from the connection's number and the request.
type Script = Box<dyn FnMut(usize, RequestFrame) -> Act + Send>;

struct FakeBookie {
    address: SocketAddr,
    /// The number of each connection that ended.
    ended: mpsc::UnboundedReceiver<usize>,
}

impl FakeBookie {
    async fn start(script: impl FnMut(usize, RequestFrame) -> Act + Send + 'static) -> FakeBookie {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        FakeBookie::on(listener, script)
    }

    fn on(listener: TcpListener, script: impl FnMut(usize, RequestFrame) -> Act + Send + 'static) -> FakeBookie {
        let address = listener.local_addr().unwrap();
        let (sender, ended) = mpsc::unbounded_channel();
        let script: Arc<Mutex<Script>> = Arc::new(Mutex::new(Box::new(script)));
        tokio::spawn(async move {
            for number in 0.. {
                let Ok((stream, _)) = listener.accept().await else { return };
                let (script, sender) = (script.clone(), sender.clone());
                tokio::spawn(async move {
                    play(number, stream, script).await;
                    let _ = sender.send(number);
                });
            }
        });
        FakeBookie { address, ended }
    }

    fn client(&self, config: RemoteConfig) -> RemoteBookie {
        RemoteBookie::new(&self.address.to_string(), config, &Handle::current())
    }
}

async fn play(number: usize, mut stream: TcpStream, script: Arc<Mutex<Script>>) {
    let cutter = FrameSplitter::new(DEFAULT_MAX_FRAME_BYTES);
    let mut buffer = BytesMut::new();
    loop {
        match stream.read_buf(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
        while let Some(frame) = cutter.next_frame(&mut buffer).unwrap() {
            let act = (script.lock())(number, decode_request(frame).unwrap());
            let mut out = Output::default();
            match act {
                Act::Answer(responses) => {
                    for (envelope, response) in responses {
                        encode_response(envelope, &response, &mut out).unwrap();
                    }
                }
                Act::Close => return,
                Act::Garbage => out.put(&[0, 0, 0, 4, 9, 9, 9, 9]),
            }
            if stream.write_all(&out.to_bytes()).await.is_err() {
                return;
            }
        }
    }
}

fn entry(entry: i64) -> Bytes {
    let header =
        EntryHeader { ledger: LEDGER, entry: EntryId(entry), last_add_confirmed: EntryId(entry - 1), length: 1 };
    let payload = Bytes::from(vec![entry as u8; 700]);
    let crc = crc32c::crc32c(&payload);
    EntryBuf::new(&header, &Digester::Crc32c, b"", payload, crc).to_bytes()
}

fn op(id: i64) -> AddOp {
    let bytes = EntryBuf::verbatim(entry(id)).unwrap();
    AddOp {
        ledger: LEDGER,
        entry: EntryId(id),
        key: KEY,
        recovery: false,
        bytes,
        owner: 100 + id as u64,
        slot: EnsembleSlotId(id as u32),
    }
}

/// Collects the results of adds.
struct CompletionSink(mpsc::UnboundedSender<AddDone>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        for done in done {
            let _ = self.0.send(done);
        }
    }
}

fn sink() -> (Arc<dyn AddSink>, mpsc::UnboundedReceiver<AddDone>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Arc::new(CompletionSink(sender)), receiver)
}

async fn next(completions: &mut mpsc::UnboundedReceiver<AddDone>) -> AddDone {
    timeout(TIMEOUT, completions.recv()).await.expect("an add comes to an end").unwrap()
}

/// Builds a successful response, with as much content as the tests need.
fn success_response(request: &Request) -> Response {
    match request {
        Request::Read(read) => Response::Read {
            status: Status::Ok,
            ledger: read.ledger,
            entry: read.entry,
            body: Some(entry(if read.entry.is_none() { 9 } else { read.entry.0 })),
            max_lac: Some(EntryId(42)),
            lac_updated_ms: None,
        },
        other => other.refusal(Status::Ok),
    }
}

fn answer(frame: &RequestFrame) -> Act {
    Act::Answer(vec![(frame.envelope, success_response(&frame.request))])
}

#[tokio::test]
async fn adds_are_sent_in_order_and_their_answers_find_them_in_any_order() {
    for protocol in [Protocol::V2, Protocol::V3] {
        let mut held = Vec::new();
        let bookie = FakeBookie::start(move |connection, frame| {
            let Request::Add(add) = &frame.request else { panic!("only adds here") };
            assert_eq!((connection, add.entry, add.key), (0, EntryId(held.len() as i64), KEY));
            assert_eq!(add.body, entry(add.entry.0));
            let status = if add.entry == EntryId(3) { Status::Fenced } else { Status::Ok };
            held.push((frame.envelope, frame.request.refusal(status)));
            let all = held.len() == 10;
            Act::Answer(if all { held.drain(..).rev().collect() } else { Vec::new() })
        })
        .await;
        let client = bookie.client(RemoteConfig { protocol, channels: 3, ..RemoteConfig::default() });
        let (sink, mut ends) = sink();
        (0..10).for_each(|id| client.add(op(id), &sink));
        for id in (0..10).rev() {
            let done = next(&mut ends).await;
            assert_eq!((done.entry, done.owner), (EntryId(id), 100 + id as u64));
            let expected = if id == 3 { Err(BookieError::Fenced { ledger: LEDGER }) } else { Ok(entry(id)) };
            assert_eq!(done.result, expected);
        }
    }
}

#[tokio::test]
async fn equal_reads_are_all_answered_and_ledgers_stay_on_their_connection() {
    let bookie = FakeBookie::start(|connection, frame| {
        let Request::Read(read) = &frame.request else { panic!("only reads here") };
        assert!(connection < 2 && read.mode == ReadMode::Plain);
        answer(&frame)
    })
    .await;
    let client = bookie.client(RemoteConfig { channels: 2, ..RemoteConfig::default() });
    let read = |ledger, id| client.read(LedgerId(ledger), EntryId(id), EntryId(id), 1);
    let (a, b, c) = tokio::join!(read(7, 5), read(7, 5), read(8, 6));
    assert_eq!((a.unwrap(), b.unwrap(), c.unwrap()), (vec![entry(5)], vec![entry(5)], vec![entry(6)]));
}

#[tokio::test]
async fn a_lost_connection_leaves_adds_of_unknown_outcome_and_is_opened_again() {
    for act in [|| Act::Close, || Act::Garbage] {
        let bookie = FakeBookie::start(move |connection, frame| match &frame.request {
            Request::Add(add) if connection == 0 && add.entry == EntryId(2) => act(),
            Request::Add(_) if connection == 0 => Act::Answer(Vec::new()),
            _ => answer(&frame),
        })
        .await;
        let client = bookie.client(RemoteConfig::default());
        let (sink, mut ends) = sink();
        (0..3).for_each(|id| client.add(op(id), &sink));
        for _ in 0..3 {
            let error = next(&mut ends).await.result.unwrap_err();
            assert_eq!(error, BookieError::Gone { ledger: LEDGER });
            assert_eq!(error.remedy(), Remedy::OutcomeUnknown);
        }
        client.add(op(3), &sink);
        assert_eq!(next(&mut ends).await.result, Ok(entry(3)));
    }
}

/// A port that refuses connections, and that no other test can take.
fn closed_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

#[tokio::test]
async fn a_bookie_that_is_down_is_found_when_it_is_up_again() {
    let port = closed_port();
    let address = port.local_addr().unwrap();
    let config = RemoteConfig { initial_backoff: Duration::from_millis(5), ..RemoteConfig::default() };
    let client = RemoteBookie::new(&address.to_string(), config, &Handle::current());
    let (sink, mut ends) = sink();
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Err(BookieError::Gone { ledger: LEDGER }));

    let listener = port.listen(16).unwrap();
    let _bookie = FakeBookie::on(listener, |_, frame| answer(&frame));
    let up = async {
        // Requests fail immediately during the reconnect backoff.
        while client.read(LEDGER, EntryId(1), EntryId(1), 1).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, up).await.expect("it connects again");
}

#[tokio::test]
async fn an_unanswered_add_times_out_and_its_late_response_is_ignored() {
    let mut late = Vec::new();
    let bookie = FakeBookie::start(move |_, frame| match &frame.request {
        Request::Add(add) if add.entry == EntryId(0) => {
            late.push((frame.envelope, success_response(&frame.request)));
            Act::Answer(Vec::new())
        }
        _ => {
            late.push((frame.envelope, success_response(&frame.request)));
            Act::Answer(std::mem::take(&mut late))
        }
    })
    .await;
    let soon = Duration::from_millis(1);
    let client = bookie.client(RemoteConfig { add_timeout: soon, ..RemoteConfig::default() });
    let (sink, mut ends) = sink();
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Err(BookieError::Gone { ledger: LEDGER }));
    let read = client.read(LEDGER, EntryId(1), EntryId(1), 1).await;
    assert_eq!(read, Ok(vec![entry(1)]));
    assert!(ends.try_recv().is_err(), "an add ends once");
}

#[tokio::test]
async fn adds_beyond_the_limit_are_refused_unsent() {
    let bookie = FakeBookie::start(|_, _| Act::Answer(Vec::new())).await;
    let one = entry(0).len();
    let client = bookie.client(RemoteConfig { max_add_bytes: 2 * one, ..RemoteConfig::default() });
    let (sink, mut ends) = sink();
    (0..3).for_each(|id| client.add(op(id), &sink));
    let done = next(&mut ends).await;
    assert_eq!((done.entry, done.result), (EntryId(2), Err(BookieError::TooManyRequests { ledger: LEDGER })));
    drop(client);
    for _ in 0..2 {
        assert_eq!(next(&mut ends).await.result, Err(BookieError::Gone { ledger: LEDGER }));
    }
}

#[tokio::test]
async fn the_waiting_reads_of_one_tenant_are_not_ahead_of_another_tenant() {
    let bookie = FakeBookie::start(|_, frame| answer(&frame)).await;
    let client = bookie.client(RemoteConfig { max_read_bytes: 1 << 20, ..RemoteConfig::default() });
    let order = Mutex::new(Vec::new());
    let read = async |tenant: u8| {
        let account = ReadAccount { tenant, ..ReadAccount::default() };
        client.read_for(account, LEDGER, EntryId(0), EntryId(0), 1 << 20).await.unwrap();
        order.lock().push(tenant);
    };
    futures_util::future::join_all([1, 1, 1, 1, 2].map(read)).await;
    assert_eq!(*order.lock(), [1, 2, 1, 1, 1]);
}

#[tokio::test]
async fn several_entries_in_one_answer_or_one_by_one() {
    // The fake bookie holds entries 0 to 29.
    let script = |knows_batches: bool| {
        move |_, frame: RequestFrame| {
            let response = match &frame.request {
                Request::BatchRead(_) if !knows_batches => return Act::Close,
                Request::BatchRead(read) => {
                    let end = 30.min(read.first.0 + i64::from(read.max_count));
                    let mut entries: Vec<Bytes> = (read.first.0..end).map(entry).collect();
                    entries.truncate(1.max(read.max_bytes as usize / entry(0).len()));
                    let (ledger, first, request_id) = (read.ledger, read.first, read.request_id);
                    let status = if entries.is_empty() { Status::NoEntry } else { Status::Ok };
                    Response::BatchRead { status, ledger, first, request_id, entries }
                }
                Request::Read(read) if read.entry >= EntryId(30) => frame.request.refusal(Status::NoEntry),
                other => success_response(other),
            };
            Act::Answer(vec![(frame.envelope, response)])
        }
    };
    let one = entry(0).len();
    for (protocol, knows_batches) in [(Protocol::V2, true), (Protocol::V2, false), (Protocol::V3, false)] {
        let bookie = FakeBookie::start(script(knows_batches)).await;
        let client = bookie.client(RemoteConfig { protocol, ..RemoteConfig::default() });
        for (first, last, max_bytes, expected) in [
            (0, 4, 1 << 20, Ok(0..5)),
            (0, 19, 1 << 20, Ok(0..20)),
            (5, 9, 3 * one, Ok(5..8)),
            (5, 9, 1, Ok(5..6)),
            (25, 40, 1 << 20, Ok(25..30)),
            (30, 40, 1 << 20, Err(BookieError::NoEntry { ledger: LEDGER, entry: EntryId(30) })),
        ] {
            let found = client.read(LEDGER, EntryId(first), EntryId(last), max_bytes).await;
            assert_eq!(found, expected.map(|ids| ids.map(entry).collect()), "{protocol:?} {first}..={last}");
        }
    }
}

#[tokio::test]
async fn what_needs_version_3_goes_over_a_connection_of_its_own() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let bookie = FakeBookie::start({
        let seen = seen.clone();
        move |connection, frame| {
            let is_v3 = matches!(frame.envelope, Envelope::V3 { .. });
            seen.lock().push((connection, is_v3, frame.is_urgent()));
            match &frame.request {
                // The bookie does not know this ledger.
                Request::Read(read) if read.ledger == LedgerId(8) => {
                    Act::Answer(vec![(frame.envelope, frame.request.refusal(Status::NoEntry))])
                }
                Request::BookieInfo(_) => {
                    let info = BookieInfo { total_disk_bytes: Some(100), free_disk_bytes: Some(60) };
                    Act::Answer(vec![(frame.envelope, Response::BookieInfo { status: Status::Ok, info })])
                }
                Request::ListEntries { ledger } => {
                    let entries = bookkeeper_proto::wire::Availability::of([EntryId(0), EntryId(1)]).encode();
                    let (status, ledger) = (Status::Ok, *ledger);
                    let response = Response::ListEntries { status, ledger, entries: Some(entries) };
                    Act::Answer(vec![(frame.envelope, response)])
                }
                _ => answer(&frame),
            }
        }
    })
    .await;
    let client = bookie.client(RemoteConfig::default());
    client.read(LEDGER, EntryId(1), EntryId(1), 1).await.unwrap();
    let fenced = client.fence(LEDGER, KEY).await.unwrap();
    assert_eq!((fenced.last_add_confirmed, fenced.last_entry), (EntryId(8), Some(entry(9))));
    assert_eq!(client.read_lac(LEDGER).await, Ok(EntryId(42)));
    client.force(LEDGER).await.unwrap();
    let body = Bytes::from_static(b"blob");
    client.write_lac(ExplicitLac { ledger: LEDGER, key: KEY, lac: EntryId(3), body }).await.unwrap();
    assert_eq!(client.info().await.unwrap().free_disk_bytes, Some(60));
    assert_eq!(client.list_entries(LEDGER).await.unwrap().count(), 2);
    let (lac, next) = client.next_confirmed(LEDGER, EntryId(8), Duration::from_secs(1)).await.unwrap();
    assert_eq!((lac, next), (EntryId(42), Some(entry(9))));
    let seen_so_far = std::mem::take(&mut *seen.lock());
    let fence_is_urgent = |i| i == 1;
    let expected: Vec<_> = (0..8).map(|i| (usize::from(i > 0), i > 0, fence_is_urgent(i))).collect();
    assert_eq!(seen_so_far, expected);

    // For an empty ledger, the client sends a force to make the fence durable.
    let fenced = client.fence(LedgerId(8), KEY).await.unwrap();
    assert_eq!((fenced.last_add_confirmed, fenced.last_entry), (EntryId::NONE, None));
    assert_eq!(seen.lock().len(), 2);
    let absent = client.read_lac(LedgerId(8)).await.unwrap_err();
    assert!(absent.proves_absence());
}

#[tokio::test]
async fn connections_end_with_their_handle() {
    let mut bookie = FakeBookie::start(|_, frame| answer(&frame)).await;
    let client = bookie.client(RemoteConfig::default());
    client.read(LEDGER, EntryId(1), EntryId(1), 1).await.unwrap();
    client.read_lac(LEDGER).await.unwrap();
    drop(client);
    for _ in 0..2 {
        timeout(TIMEOUT, bookie.ended.recv()).await.expect("the connection ends");
    }
}

/// Registers the bookie at that address, or moves it there.
async fn register(store: &MemoryStore, bookie: &BookieId, at: SocketAddr) {
    let (id, host, port) = ("bookie".into(), at.ip().to_string(), at.port());
    let endpoint = Endpoint { id, host, port, protocol: BOOKIE_RPC.into(), auth: vec![], extensions: vec![] };
    let info = ServiceInfo { endpoints: vec![endpoint], ..ServiceInfo::default() };
    let path = LedgersRoot::default().writable_bookie(bookie);
    store.put(&path, info.encode().into(), Expected::Any).await.unwrap();
}

#[tokio::test]
async fn each_new_connection_uses_the_current_address() {
    // The connection ends at every tenth entry.
    let start = async || {
        let script = |_, frame: RequestFrame| match &frame.request {
            Request::Read(read) if read.entry.0 % 10 == 0 => Act::Close,
            _ => answer(&frame),
        };
        FakeBookie::start(script).await
    };
    let (mut old, mut new) = (start().await, start().await);
    let (store, root) = (Arc::new(MemoryStore::new()), LedgersRoot::default());
    let bookies = RemoteBookies::new(store.clone(), root.clone(), RemoteConfig::default(), Handle::current());
    let named = BookieId("named".into());
    register(&store, &named, old.address).await;

    let kept = bookies.access_to(&named).await.unwrap();
    let read = async |access: &Arc<dyn BookieAccess>, id| {
        let found = access.read(LEDGER, EntryId(id), EntryId(id), 1).await;
        found.map(|entries| assert_eq!(entries, [entry(id)])).is_ok()
    };
    assert!(read(&kept, 1).await);
    register(&store, &named, new.address).await;
    assert!(!read(&kept, 10).await);
    assert!(read(&kept, 11).await);
    assert!(!read(&kept, 20).await);
    let ended = async |bookie: &mut FakeBookie| timeout(TIMEOUT, bookie.ended.recv()).await.unwrap();
    assert_eq!((ended(&mut old).await, ended(&mut new).await), (Some(0), Some(0)), "one connection to each");

    // Once the bookie is unregistered, another one may have its address.
    store.delete(&root.writable_bookie(&named), Expected::Any).await.unwrap();
    assert!(!read(&kept, 21).await);

    // A bookie whose id is its address can be reached without the metadata store.
    let addressed = bookies.access_to(&new.address.to_string().as_str().into()).await.unwrap();
    store.lose_session();
    assert!(read(&addressed, 1).await);
}

#[tokio::test]
async fn batch_reads_survive_a_timeout_and_a_restart() {
    let batch_reads = Arc::new(Mutex::new(0));
    let bookie = FakeBookie::start({
        let batch_reads = batch_reads.clone();
        move |_, frame| {
            let Request::BatchRead(read) = &frame.request else { return answer(&frame) };
            let mut count = batch_reads.lock();
            *count += 1;
            let (ledger, first, request_id, entries) = (read.ledger, read.first, read.request_id, vec![entry(0)]);
            let response = Response::BatchRead { status: Status::Ok, ledger, first, request_id, entries };
            match *count {
                1 => Act::Answer(Vec::new()),
                3 => Act::Close,
                _ => Act::Answer(vec![(frame.envelope, response)]),
            }
        }
    })
    .await;
    let client = bookie.client(RemoteConfig { read_timeout: Duration::from_secs(2), ..RemoteConfig::default() });
    let read = || client.read(LEDGER, EntryId(0), EntryId(1), 1 << 20);
    assert_eq!(read().await, Err(BookieError::Gone { ledger: LEDGER }));
    for _ in 0..3 {
        assert_eq!(read().await.unwrap()[0], entry(0));
    }
    assert_eq!(*batch_reads.lock(), 4);
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, met).await.expect(what);
}

#[tokio::test]
async fn a_bookie_is_slow_while_an_add_is_overdue_and_the_add_still_succeeds() {
    let mut held = Vec::new();
    let bookie = FakeBookie::start(move |_, frame| {
        held.push((frame.envelope, success_response(&frame.request)));
        Act::Answer(if held.len() == 2 { std::mem::take(&mut held) } else { Vec::new() })
    })
    .await;
    let client = bookie.client(RemoteConfig { slow_after: Some(Duration::from_millis(1)), ..RemoteConfig::default() });
    let (sink, mut ends) = sink();
    client.add(op(0), &sink);
    until("the bookie counts as slow", || client.is_slow() && !client.is_responsive()).await;
    client.add(op(1), &sink);
    for id in 0..2 {
        assert_eq!(next(&mut ends).await.result, Ok(entry(id)));
    }
    until("the bookie counts as responsive", || client.is_responsive()).await;
}

#[tokio::test]
async fn the_return_of_a_bookie_ends_the_backoff() {
    let port = closed_port();
    let address = port.local_addr().unwrap();
    let config = RemoteConfig { initial_backoff: Duration::from_secs(3600), ..RemoteConfig::default() };
    let client = RemoteBookie::new(&address.to_string(), config, &Handle::current());
    let (sink, mut ends) = sink();
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Err(BookieError::Gone { ledger: LEDGER }));
    assert!(!client.is_responsive());

    let _bookie = FakeBookie::on(port.listen(16).unwrap(), |_, frame| answer(&frame));
    until("the probe reaches the bookie", || client.is_responsive()).await;
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Ok(entry(0)));
}

#[tokio::test]
async fn a_connection_on_which_all_adds_time_out_is_replaced() {
    let mut bookie = FakeBookie::start(|_, _| Act::Answer(Vec::new())).await;
    let (slow_after, add_timeout) = (Some(Duration::from_millis(1)), Duration::from_secs(2));
    let client = bookie.client(RemoteConfig { slow_after, add_timeout, ..RemoteConfig::default() });
    let (sink, mut ends) = sink();
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Err(BookieError::Gone { ledger: LEDGER }));
    assert_eq!(timeout(TIMEOUT, bookie.ended.recv()).await, Ok(Some(0)));
    until("the bookie gets another chance", || client.is_responsive()).await;
}

#[tokio::test]
async fn an_idle_connection_has_no_timers_but_notices_the_cutoff() {
    let mut bookie = FakeBookie::start(|_, frame| answer(&frame)).await;
    let config = RemoteConfig { slow_after: Some(TIMEOUT), ..RemoteConfig::default() };
    let (client, (sink, mut ends)) = (bookie.client(config.clone()), sink());
    client.add(op(0), &sink);
    assert_eq!(next(&mut ends).await.result, Ok(entry(0)));

    tokio::time::pause();
    let wake_ups = || Handle::current().metrics().worker_park_count(0);
    let before = wake_ups();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(wake_ups() - before < 50, "{} wake-ups in an hour", wake_ups() - before);
    tokio::time::resume();

    assert!(bookie.ended.is_empty());
    config.cutoff.set(true);
    assert_eq!(timeout(TIMEOUT, bookie.ended.recv()).await, Ok(Some(0)));
}

#[tokio::test]
async fn an_add_is_watched_on_a_connection_that_waits_for_a_later_deadline() {
    let (sender, mut received) = mpsc::unbounded_channel();
    let mut bookie = FakeBookie::start(move |number, _| {
        sender.send(number).unwrap();
        Act::Answer(Vec::new())
    })
    .await;
    let client = bookie.client(RemoteConfig {
        slow_after: Some(Duration::from_secs(1)),
        add_timeout: Duration::from_secs(5),
        read_timeout: Duration::from_secs(3600),
        ..RemoteConfig::default()
    });
    let adding = async {
        assert_eq!(received.recv().await, Some(0));
        tokio::time::pause();
        let (sink, mut ends) = sink();
        client.add(op(0), &sink);
        tokio::time::sleep(Duration::from_millis(1200)).await;
        assert!(client.is_slow() && ends.is_empty());
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(ends.try_recv().unwrap().result, Err(BookieError::Gone { ledger: LEDGER }));
        tokio::time::resume();
    };
    assert_eq!(tokio::join!(client.last_entry(LEDGER), adding).0, Err(BookieError::Gone { ledger: LEDGER }));
    assert_eq!(timeout(TIMEOUT, bookie.ended.recv()).await, Ok(Some(0)));
}
