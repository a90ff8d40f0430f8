//! Tests of the responses to each kind of request, beyond the recorded cases.

use bookkeeper_proto::identity::{Greeting, PLUGIN, PortKey};
use bookkeeper_proto::wire::{
    AddRequest, AuthMessage, Availability, BatchReadRequest, BookieInfo, Envelope, Fence, HIGH_PRIORITY, InfoRequest,
    Request, RequestFrame, Response, ResponseFrame, Status, WriteLacRequest,
};
use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;

use crate::fixture::{Fixture, KEY, OTHER_KEY, SPACE, add, added, entry, eventually, fence, read};

#[test]
fn many_adds_in_one_piece_are_each_answered() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    for id in 0..500 {
        client.send_v2(add(1, id, id - 1, &[id as u8; 200]));
        client.send(add(2, id, id - 1, &[id as u8; 3000]));
    }
    let mut responses: Vec<Response> = (0..1000).map(|_| client.receive().response).collect();
    let number = |response: &Response| match response {
        Response::Add { status: Status::Ok, ledger, entry } => (ledger.0, entry.0),
        other => panic!("{other:?}"),
    };
    // The responses for each ledger arrive in the order of its adds.
    let of_one =
        |ledger| responses.iter().map(number).filter(|end| end.0 == ledger).map(|end| end.1).collect::<Vec<_>>();
    assert_eq!(of_one(1), (0..500).collect::<Vec<_>>());
    assert_eq!(of_one(2), (0..500).collect::<Vec<_>>());
    responses.clear();
    for id in [0, 123, 499] {
        let Response::Read { status: Status::Ok, body, max_lac, .. } = client.ask(read(2, id)) else { panic!("none") };
        assert_eq!(body, Some(entry(2, id, id - 1, &[id as u8; 3000])));
        assert_eq!(max_lac, Some(EntryId(498)));
    }
    let counts = fixture.stats.counts();
    assert_eq!((counts.adds_in_progress, counts.connections), (0, 1));
    assert_eq!(fixture.server().held_bytes().0, 0);
    assert_eq!(fixture.stats.latencies(bookie_server::wire::Op::Add).success.count(), 1000);
}

#[test]
fn bad_requests() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    let ledger = LedgerId(-1);
    assert_eq!(client.ask(add(-1, 0, -1, b"")), added(Status::BadRequest, -1, 0));
    assert_eq!(client.ask(add(1, -1, -1, b"")), added(Status::BadRequest, 1, -1));
    // The ids in the request differ from those in the entry's header.
    let Request::Add(add_5) = add(1, 5, 4, b"hello") else { unreachable!() };
    let other = Request::Add(AddRequest { entry: EntryId(6), ..add_5.clone() });
    assert_eq!(client.ask(other), added(Status::BadRequest, 1, 6));
    let short = Request::Add(AddRequest { body: add_5.body.slice(..31), ..add_5 });
    assert_eq!(client.ask(short.clone()), added(Status::BadRequest, 1, 5));
    assert_eq!(client.ask_v2(short), added(Status::BadRequest, 1, 5));
    for request in [
        read(-1, 0),
        read(1, -2),
        fence(-7, -1, Some(KEY)),
        Request::ReadLac { ledger },
        Request::ListEntries { ledger },
        Request::WriteLac(WriteLacRequest { ledger, lac: EntryId(0), key: KEY, body: Bytes::from_static(&[0; 20]) }),
        Request::WriteLac(WriteLacRequest {
            ledger: LedgerId(1),
            lac: EntryId(0),
            key: KEY,
            body: Bytes::from_static(b"short"),
        }),
    ] {
        let expected = request.refusal(Status::BadRequest);
        assert_eq!(client.ask(request), expected);
    }
}

#[test]
fn keys_and_fences() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    assert_eq!(client.ask(add(1, 0, -1, b"a")), added(Status::Ok, 1, 0));
    let Request::Add(next) = add(1, 1, 0, b"b") else { unreachable!() };
    let with_other_key = Request::Add(AddRequest { key: OTHER_KEY, ..next.clone() });
    assert_eq!(client.ask(with_other_key), added(Status::Unauthorized, 1, 1));
    assert_eq!(client.ask(fence(1, -1, None)).status(), Status::Unauthorized);
    assert_eq!(client.ask(fence(1, -1, Some(OTHER_KEY))).status(), Status::Unauthorized);
    let lac = |key| {
        let (ledger, body) = (LedgerId(1), Bytes::from_static(&[0; 20]));
        Request::WriteLac(WriteLacRequest { ledger, lac: EntryId(0), key, body })
    };
    assert_eq!(client.ask(lac(OTHER_KEY)).status(), Status::Unauthorized);
    // None of these requests has fenced the ledger.
    assert_eq!(client.ask(add(1, 1, 0, b"b")), added(Status::Ok, 1, 1));
    let Response::Read { status: Status::Ok, entry, body, .. } = client.ask(fence(1, 0, Some(KEY))) else {
        panic!("no entry")
    };
    assert_eq!((entry, body), (EntryId(0), Some(crate::fixture::entry(1, 0, -1, b"a"))));
    assert_eq!(client.ask(add(1, 2, 1, b"c")), added(Status::Fenced, 1, 2));
    let recovery = Request::Add(AddRequest { recovery: true, ..next });
    assert_eq!(client.ask(recovery), added(Status::Ok, 1, 1));
    assert_eq!(client.ask(lac(KEY)).status(), Status::Ok, "a fenced ledger still takes its LAC");
}

/// A recovery closes the ledger once it sees a fence confirmed or an entry absent, so the fence must be durable by
/// then.
#[test]
fn a_fence_is_answered_when_it_is_durable() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    assert_eq!(client.ask(add(1, 0, -1, b"a")), added(Status::Ok, 1, 0));
    for (ledger, id, expected) in [(1, 0, Status::Ok), (2, -1, Status::NoEntry), (3, 7, Status::NoEntry)] {
        fixture.disk.hold();
        client.send(fence(ledger, id, Some(KEY)));
        let mut other = fixture.connect();
        assert_eq!(other.ask(read(1, 0)).status(), Status::Ok, "others are served meanwhile");
        eventually("the fence is on its way", || fixture.stats.counts().reads_in_progress == 1);
        client.stream.set_nonblocking(true).unwrap();
        let nothing = std::io::Read::read(&mut client.stream, &mut [0]).expect_err("nothing is answered yet");
        assert_eq!(nothing.kind(), std::io::ErrorKind::WouldBlock);
        client.stream.set_nonblocking(false).unwrap();
        fixture.disk.release();
        assert_eq!(client.receive().response.status(), expected, "ledger {ledger}");
    }
}

#[test]
fn a_fence_that_cannot_be_written_fails() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    assert_eq!(client.ask(add(1, 0, -1, b"a")), added(Status::Ok, 1, 0));
    fixture.disk.disk.crash_now();
    assert_eq!(client.ask(fence(1, 0, Some(KEY))).status(), Status::Io);
    assert_eq!(client.ask(fence(9, 0, Some(KEY))).status(), Status::Io);
}

#[test]
fn batch_reads_stop_at_their_limits() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    for id in (0..10).filter(|id| *id != 7) {
        assert_eq!(client.ask_v2(add(1, id, id - 1, &[0; 68])), added(Status::Ok, 1, id));
    }
    let mut check = |first, max_count, max_bytes, fence, expected: Result<usize, Status>| {
        let request = BatchReadRequest {
            ledger: LedgerId(1),
            first: EntryId(first),
            request_id: 42,
            max_count,
            max_bytes,
            fence,
            account: Default::default(),
        };
        let response = client.ask_v2(Request::BatchRead(request));
        let Response::BatchRead { status, first: echoed, request_id: 42, entries, .. } = response else {
            panic!("none")
        };
        assert_eq!(echoed, EntryId(first));
        let found = if status.is_ok() { Ok(entries.len()) } else { Err(status) };
        assert_eq!(found, expected, "from {first}, {max_count} entries, {max_bytes} bytes");
    };
    // Each entry takes 104 bytes in the response, which has 36 bytes of overhead.
    check(0, 3, 1 << 20, None, Ok(3));
    check(0, 0, 36 + 3 * 104, None, Ok(3));
    check(0, 0, 35 + 3 * 104, None, Ok(2));
    check(0, 0, 1, None, Ok(1));
    check(0, -1, -1, None, Ok(1));
    check(0, 100, i64::MAX, None, Ok(7));
    check(7, 2, 1 << 20, None, Err(Status::NoEntry));
    check(8, 5, 1 << 20, None, Ok(2));
    check(-1, 5, 1 << 20, None, Err(Status::BadRequest));
    check(i64::MAX, 5, 1 << 20, None, Err(Status::NoEntry));
    check(8, 1, 1 << 20, Some(Fence { key: Some(OTHER_KEY) }), Err(Status::Unauthorized));
    check(8, 1, 1 << 20, Some(Fence { key: Some(KEY) }), Ok(1));
    assert_eq!(client.ask_v2(add(1, 10, 9, b"")), added(Status::Fenced, 1, 10));
}

#[test]
fn lists_info_and_force() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    let ledger = LedgerId(1);
    for id in [0, 1, 2, 10, 11, 12, 13] {
        assert_eq!(client.ask(add(1, id, id - 1, b"x")), added(Status::Ok, 1, id));
    }
    let Response::ListEntries { status: Status::Ok, entries: Some(list), .. } =
        client.ask(Request::ListEntries { ledger })
    else {
        panic!("no list")
    };
    let found: Vec<i64> = Availability::decode(&list).unwrap().iter().map(|entry| entry.0).collect();
    assert_eq!(found, [0, 1, 2, 10, 11, 12, 13]);
    let unknown = LedgerId(99);
    assert_eq!(client.ask(Request::ListEntries { ledger: unknown }).status(), Status::NoLedger);

    for (total_disk, free_disk) in [(false, false), (true, false), (false, true), (true, true)] {
        let info = BookieInfo {
            total_disk_bytes: total_disk.then_some(SPACE.total_bytes as i64),
            free_disk_bytes: free_disk.then_some(SPACE.free_bytes as i64),
        };
        let response = client.ask(Request::BookieInfo(InfoRequest { total_disk, free_disk }));
        assert_eq!(response, Response::BookieInfo { status: Status::Ok, info });
    }
    fixture.disk.hold();
    client.send(add(1, 14, 13, b"x"));
    client.send(Request::ForceLedger { ledger });
    fixture.disk.release();
    assert_eq!(client.receive().response, added(Status::Ok, 1, 14));
    assert_eq!(client.receive().response, Response::ForceLedger { status: Status::Ok, ledger });
}

#[test]
fn a_read_only_bookie_serves_reads_and_high_priority_adds() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    assert_eq!(client.ask(add(1, 0, -1, b"a")), added(Status::Ok, 1, 0));
    fixture.storage.set_read_only(true);
    assert_eq!(client.ask(add(1, 1, 0, b"b")), added(Status::ReadOnly, 1, 1));
    assert_eq!(client.ask(read(1, 0)).status(), Status::Ok);
    let urgent = RequestFrame { envelope: Envelope::v3(77), priority: HIGH_PRIORITY, request: add(1, 1, 0, b"b") };
    client.send_frame(&urgent);
    assert_eq!(client.receive(), ResponseFrame { envelope: Envelope::v3(77), response: added(Status::Ok, 1, 1) });
}

#[test]
fn uncached_entries_are_read_from_disk() {
    let log = bookie::BookieConfig { recent_bytes: 0, ..bookie::BookieConfig::default() };
    let fixture = Fixture::with(bookie_server::wire::WireConfig::default(), log);
    let mut client = fixture.connect();
    for id in 0..100 {
        client.send_v2(add(1, id, id - 1, &[id as u8; 5000]));
    }
    (0..100).for_each(|_| assert_eq!(client.receive().response.status(), Status::Ok));
    let txns: Vec<u64> = (0..100).map(|id| client.send(read(1, id))).collect();
    let mut answers: Vec<ResponseFrame> = (0..100).map(|_| client.receive()).collect();
    answers.sort_by_key(|answer| match answer.envelope {
        Envelope::V3 { txn, .. } => txn,
        Envelope::V2 { .. } => 0,
    });
    for (id, (answer, txn)) in answers.into_iter().zip(txns).enumerate() {
        assert_eq!(answer.envelope, Envelope::v3(txn));
        let Response::Read { body, .. } = answer.response else { panic!("no entry") };
        assert_eq!(body, Some(entry(1, id as i64, id as i64 - 1, &[id as u8; 5000])));
    }
    assert!(fixture.stats.counts().reads_from_disk > 0);
    eventually("nothing is held", || fixture.server().held_bytes() == (0, 0));
}

#[test]
fn any_auth_plugin_is_answered_with_authentication_disabled() {
    let fixture = Fixture::new();
    let mut client = fixture.connect();
    let message = AuthMessage { plugin: "sasl".to_owned(), payload: Bytes::from_static(b"token") };
    let expected = AuthMessage { plugin: "AuthDisabledPlugin".to_owned(), payload: Bytes::new() };
    let expected = Response::Auth { status: Status::Ok, message: expected };
    assert_eq!(client.ask(Request::Auth(message.clone())), expected);
    assert_eq!(client.ask_v2(Request::Auth(message)), expected);
}

#[test]
fn in_version_2_only_hulse_is_told_unknown() {
    let fixture = Fixture::new();
    fixture.storage.doubts().set(LedgerId(1), EntryId(5));
    let mut client = fixture.connect();
    assert_eq!(client.ask(read(1, 0)).status(), Status::UnknownLedgerState);
    assert_eq!(client.ask_v2(read(1, 0)).status(), Status::Io);
    let hello = AuthMessage { plugin: bookkeeper_proto::identity::PLUGIN.to_owned(), payload: Bytes::new() };
    assert_eq!(client.ask(Request::Auth(hello)).status(), Status::Ok);
    assert_eq!(client.ask_v2(read(1, 0)).status(), Status::UnknownLedgerState);
}

#[test]
fn a_running_port_begins_to_demand_a_key() {
    let fixture = Fixture::with_wire(|config| config.greeting = Some(Greeting::default()));
    let key = PortKey("key".into());
    let mut earlier = fixture.connect();
    assert_eq!(earlier.ask(add(1, 0, -1, b"a")), added(Status::Ok, 1, 0));

    let unproven = fixture.server().demand(key.clone()).unwrap();
    assert!(fixture.server().demand(PortKey("other".into())).is_none());
    assert_eq!(fixture.connect().ask(read(1, 0)).status(), Status::Unauthorized);
    let mut proven = fixture.connect();
    let auth = |payload| Request::Auth(AuthMessage { plugin: PLUGIN.to_owned(), payload });
    let Response::Auth { message, .. } = proven.ask(auth(Bytes::new())) else { panic!("no greeting") };
    assert_eq!(proven.ask(auth(key.prove(&message.payload))).status(), Status::Ok);
    assert_eq!(earlier.ask(read(1, 0)).status(), Status::Ok);

    unproven.end();
    assert!(earlier.try_receive().is_none());
    assert_eq!(proven.ask(read(1, 0)).status(), Status::Ok);
}
