//! Tests of long polls for the LAC.

use bookkeeper_proto::wire::{LongPoll, ReadMode, ReadRequest, Request, Response, Status, WriteLacRequest};
use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;

use crate::fixture::{Client, Fixture, KEY, add, added, entry, eventually, fence, long_poll};

const LONG: Option<i64> = Some(3_600_000);

/// Returns the status, the entry id, the entry's bytes, the LAC, and whether the response has a LAC update time.
fn parts(response: Response) -> (Status, i64, Option<Bytes>, Option<i64>, bool) {
    let Response::Read { status, entry, body, max_lac, lac_updated_ms, .. } = response else { panic!("{response:?}") };
    (status, entry.0, body, max_lac.map(|lac| lac.0), lac_updated_ms.is_some_and(|ms| ms > 1_600_000_000_000))
}

fn fixture_with_entries(count: i64) -> (Fixture, Client, Client) {
    let fixture = Fixture::new();
    let (mut writer, reader) = (fixture.connect(), fixture.connect());
    for id in 0..count {
        assert_eq!(writer.ask(add(1, id, id - 1, b"x")), added(Status::Ok, 1, id));
    }
    (fixture, writer, reader)
}

fn waiting(fixture: &Fixture, count: u64) {
    eventually("it waits", || fixture.stats.counts().long_polls_waiting == count);
}

#[test]
fn an_add_that_advances_the_lac_wakes_a_long_poll() {
    let (fixture, mut writer, mut reader) = fixture_with_entries(3);
    // The LAC is 1, so the entry after 0 is returned immediately.
    let behind = reader.ask(long_poll(1, 0, LONG, true));
    assert_eq!(parts(behind), (Status::Ok, 1, Some(entry(1, 1, 0, b"x")), Some(1), false));
    reader.send(long_poll(1, 1, LONG, true));
    waiting(&fixture, 1);
    assert_eq!(writer.ask(add(1, 3, 1, b"x")), added(Status::Ok, 1, 3));
    assert_eq!(fixture.stats.counts().long_polls_waiting, 1, "the LAC is still the same");
    assert_eq!(writer.ask(add(1, 4, 3, b"x")), added(Status::Ok, 1, 4));
    let woken = parts(reader.receive().response);
    assert_eq!(woken, (Status::Ok, 2, Some(entry(1, 2, 1, b"x")), Some(3), true));
    waiting(&fixture, 0);
}

#[test]
fn without_piggyback_the_requested_entry_is_returned() {
    let (fixture, mut writer, mut reader) = fixture_with_entries(3);
    reader.send(long_poll(1, 1, LONG, false));
    waiting(&fixture, 1);
    assert_eq!(writer.ask(add(1, 3, 2, b"y")), added(Status::Ok, 1, 3));
    let woken = parts(reader.receive().response);
    assert_eq!(woken, (Status::Ok, -1, Some(entry(1, 3, 2, b"y")), Some(2), true));
}

#[test]
fn explicit_lacs_and_fences_wake_long_polls() {
    let (fixture, mut writer, mut reader) = fixture_with_entries(3);
    reader.send(long_poll(1, 1, LONG, true));
    waiting(&fixture, 1);
    let body = [1i64.to_be_bytes(), 2i64.to_be_bytes()].concat().into();
    let lac = Request::WriteLac(WriteLacRequest { ledger: LedgerId(1), lac: EntryId(2), key: KEY, body });
    assert_eq!(writer.ask(lac).status(), Status::Ok);
    assert_eq!(parts(reader.receive().response), (Status::Ok, 2, Some(entry(1, 2, 1, b"x")), Some(2), true));
    reader.send(long_poll(1, 2, LONG, true));
    waiting(&fixture, 1);
    assert_eq!(writer.ask(fence(1, -1, Some(KEY))).status(), Status::Ok);
    assert_eq!(parts(reader.receive().response), (Status::Ok, -1, None, Some(2), false));
}

#[test]
fn time_and_errors() {
    let (_fixture, _writer, mut reader) = fixture_with_entries(2);
    for timeout in [None, Some(0), Some(-5), Some(30)] {
        let nothing = parts(reader.ask(long_poll(1, 5, timeout, true)));
        assert_eq!(nothing, (Status::Ok, -1, None, Some(0), false), "{timeout:?}");
    }
    for timeout in [None, LONG] {
        assert_eq!(reader.ask(long_poll(9, 5, timeout, true)).status(), Status::NoLedger);
    }
    let mode = ReadMode::LongPoll(LongPoll { previous_lac: EntryId(5), timeout_ms: LONG, piggyback: true });
    let of_an_entry = ReadRequest { ledger: LedgerId(1), entry: EntryId(0), mode };
    assert_eq!(reader.ask(Request::Read(of_an_entry)).status(), Status::BadRequest);
}

#[test]
fn closing_a_connection_ends_its_long_polls() {
    let (fixture, mut writer, mut reader) = fixture_with_entries(2);
    for _ in 0..10 {
        reader.send(long_poll(1, 5, LONG, true));
    }
    waiting(&fixture, 10);
    drop(reader);
    waiting(&fixture, 0);
    assert_eq!(writer.ask(add(1, 9, 8, b"")), added(Status::Ok, 1, 9));
}

#[test]
fn a_server_that_stops_answers_at_once() {
    let (mut fixture, _writer, mut reader) = fixture_with_entries(2);
    reader.send(long_poll(1, 5, LONG, true));
    waiting(&fixture, 1);
    fixture.server.take().unwrap().shutdown();
    assert_eq!(parts(reader.receive().response), (Status::Ok, -1, None, Some(0), false));
    assert!(reader.try_receive().is_none());
}
