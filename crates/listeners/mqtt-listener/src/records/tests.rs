//! The golden bytes of the records.

use broker::api::LogRecord;
use mqtt_proto::{QoS, SubscribeOptions};

use super::decoding::subscription_of;
use super::*;
use crate::flights::{Delivered, MessageId, Received, Sent, Sequence};
use crate::names::{Filter, Inherited, default_scope};
use crate::router::{Span, Stamp};

#[test]
fn golden_bytes() {
    let key = SessionKey { role: Some("r".into()), client_id: "c".into() };
    let topic = TopicName::parse("a/b/c").unwrap();
    let at = MessageId { position: Position::new(1, 2), index: 3 };
    let publish = Publish { qos: QoS::AtLeastOnce, topic: "w".into(), payload: "x".into(), ..Publish::default() };
    let will = Some(Box::new(Will { delay_s: 4, publish }));
    let filter = Filter::parse("#".into(), &Scope::parse("persistent://a/b/").unwrap()).unwrap();
    let options = SubscribeOptions::from_byte(5).unwrap();
    let session = StoredSession {
        header: Header { is_persistent: true, expiry_s: 9, disconnected_ms: Some(7), will, ..Header::default() },
        subscriptions: vec![Subscription { identifier: Some(6), ..Subscription::new(filter, options, 7) }],
        retained: Vec::new(),
        flights: vec![
            Change::Received(1, Some(Received::InDoubt(Sequence { topic: topic.clone(), producer: 8, number: 9 }))),
            Change::Received(2, Some(Received::Stored)),
            Change::Sent(1, Some(Sent::Published { qos: QoS::ExactlyOnce, source: Some((topic.clone(), at)) })),
            Change::Sent(2, Some(Sent::Released)),
            Change::Delivered(topic, Some(Delivered { first: at, last: at })),
        ],
    };
    let mut records = vec![key.header(Some(&session.header)), key.subscription("#", session.subscriptions.first())];
    records.extend(session.flights.iter().map(|change| key.change(change.clone())));
    records.push(retained(&default_scope(), "p", Some("entry".into())));
    let golden: [(&[u8], &[u8]); 8] = [
        (b"\x08\x01\x10\x01\x1a\x01r\x22\x01c", b"\x08\x09\x10\x01\x18\x07\x22\x09\x32\x07\0\x01w\0\x01\0x\x28\x04"),
        (b"\x08\x01\x10\x02\x1a\x01r\x22\x01c\x2a\x01#", b"\x08\x05\x10\x06\x18\x07\x22\x11persistent://a/b/"),
        (b"\x08\x01\x10\x03\x1a\x01r\x22\x01c\x30\x01", b"\x0a\x12persistent://a/b/c\x10\x08\x18\x09"),
        (b"\x08\x01\x10\x03\x1a\x01r\x22\x01c\x30\x02", b"\x0a\0"),
        (
            b"\x08\x01\x10\x04\x1a\x01r\x22\x01c\x30\x01",
            b"\x08\x02\x12\x12persistent://a/b/c\x1a\x06\x08\x01\x10\x02\x18\x03",
        ),
        (b"\x08\x01\x10\x04\x1a\x01r\x22\x01c\x30\x02", b"\x08\0"),
        (
            b"\x08\x01\x10\x05\x1a\x01r\x22\x01c\x2a\x12persistent://a/b/c",
            b"\x0a\x06\x08\x01\x10\x02\x18\x03\x12\x06\x08\x01\x10\x02\x18\x03",
        ),
        (b"\x08\x01\x10\x06\x1a\x1cpersistent://public/default/\x2a\x01p", b"entry"),
    ];
    let mut contents = Contents::default();
    for (record, (key, value)) in records.iter().zip(golden) {
        assert_eq!(*record, LogRecord { key: key.into(), value: Some(value.into()) });
        contents.add(key, value.into()).unwrap();
    }
    let retained = vec![(default_scope(), "p".to_owned(), "entry".into())];
    assert_eq!(contents, Contents { sessions: HashMap::from_iter([(key, session)]), retained, ..Contents::default() });
    assert!(contents.add(b"\x08\x02\x10\x01", Bytes::new()).unwrap_err().contains("version 2"));
    assert_eq!(digest(&["a", "bc"]), 0xba78_16bf_8f01_cfea);
}

#[test]
fn golden_header_with_overdue_wills() {
    let key = SessionKey { role: None, client_id: "c".into() };
    let will = |payload: &'static str| {
        let publish =
            Publish { qos: QoS::AtLeastOnce, topic: "w".into(), payload: payload.into(), ..Publish::default() };
        Will { delay_s: 0, publish }
    };
    let header = Header { overdue_wills: [will("x"), will("y")].into(), ..Header::default() };
    let golden: &[u8] = b"\x08\0\x52\x09\x32\x07\0\x01w\0\x01\0x\x52\x09\x32\x07\0\x01w\0\x01\0y";
    let record = key.header(Some(&header));
    assert_eq!(record.value.as_deref(), Some(golden));
    let mut contents = Contents::default();
    contents.add(&record.key, golden.into()).unwrap();
    assert_eq!(contents.sessions[&key].header, header);
}

#[test]
fn golden_records_of_a_routed_session() {
    let (key, topic) = (SessionKey { role: None, client_id: "c".into() }, TopicName::parse("a/b/c").unwrap());
    let header = Header { reading: Reading::Routed, ..Header::default() };
    let filter = b"\x08\x01\x22\x11persistent://a/b/\x28\x01";
    let subscription = subscription_of("#".into(), Bytes::from_static(filter)).filter(|one| one.is_routed);
    let spans = vec![Span::of_entry(Position::new(1, 3), Stamp { epoch: 4, generation: 5 })];
    let backlog = Backlog { through: Position::new(1, 9), spans };
    let waiting =
        b"\x0a\x04\x08\x01\x10\x09\x12\x10\x0a\x04\x08\x01\x10\x02\x12\x04\x08\x01\x10\x03\x18\x04\x20\x05\x18\x01";
    let golden: [(LogRecord, &[u8], &[u8]); 5] = [
        (key.header(Some(&header)), b"\x08\x01\x10\x01\x22\x01c", b"\x08\0\x48\x02"),
        (key.subscription("#", subscription.as_ref()), b"\x08\x01\x10\x02\x22\x01c\x2a\x01#", filter),
        (
            key.backlog(&topic, Some((&backlog, false, None))),
            b"\x08\x01\x10\x07\x22\x01c\x2a\x12persistent://a/b/c",
            waiting,
        ),
        (routed(&topic, Some(backlog.through)), b"\x08\x01\x10\x08\x2a\x12persistent://a/b/c", &waiting[..6]),
        (key.progress(&topic, &backlog), b"\x08\x01\x10\x09\x22\x01c\x2a\x12persistent://a/b/c", &waiting[..24]),
    ];
    let mut contents = Contents::default();
    for (record, key, value) in golden {
        assert_eq!(record, LogRecord { key: key.into(), value: Some(value.into()) });
        assert_eq!(contents.add(key, value.into()).is_err(), is_progress(key));
    }
    assert_eq!((&contents.sessions[&key].header, contents.routed), (&header, vec![(topic.clone(), backlog.through)]));
    assert_eq!(contents.backlogs, [StoredBacklog { key, topic, backlog, is_checked: false, index: None }]);
}

#[test]
fn golden_index_of_a_backlog() {
    let (key, topic) =
        (SessionKey { role: Some("r".into()), client_id: "c".into() }, TopicName::parse("a/b/c").unwrap());
    let (backlog, page) = (Backlog::empty(Position::new(1, 9)), Page::decode(vec![0, 2, 3], Position::new(7, 8)));
    let head = IndexHead { after: Position::new(1, 2), pages: 4..5, tail: vec![0, 2, 9] };
    let golden: [(LogRecord, &[u8], &[u8]); 2] = [
        (
            key.backlog(&topic, Some((&backlog, true, Some(head.clone())))),
            b"\x08\x01\x10\x07\x1a\x01r\x22\x01c\x2a\x12persistent://a/b/c",
            b"\x0a\x04\x08\x01\x10\x09\x22\x0f\x0a\x04\x08\x01\x10\x02\x10\x04\x18\x05\x22\x03\0\x02\x09",
        ),
        (
            key.page(&topic, 4, page.as_ref()),
            b"\x08\x01\x10\x07\x2a\x12persistent://a/b/c\x3a\x08\x0a\x01r\x12\x01c\x18\x04",
            b"\x2a\x04\x08\x07\x10\x08\x32\x03\0\x02\x03",
        ),
    ];
    let mut contents = Contents::default();
    for (record, key, value) in golden {
        assert_eq!(record, LogRecord { key: key.into(), value: Some(value.into()) });
        contents.add(key, value.into()).unwrap();
    }
    assert_eq!(contents.backlogs[0].index, Some(head));
    assert_eq!(contents.pages[&(key, topic)].get(&4), page.as_ref());
}

#[test]
fn golden_inheritance_of_a_filter() {
    let value = Bytes::from_static(b"\x08\x01\x22\x11persistent://a/b/\x28\x01\x3a\x05\x0a\x01d\x10\x07");
    let subscription = subscription_of("#".into(), value.clone()).unwrap();
    assert_eq!(*subscription.inherited, [Inherited { path: "d".into(), since_ms: 7 }]);
    let key = SessionKey { role: None, client_id: "c".into() };
    assert_eq!(key.subscription("#", Some(&subscription)).value, Some(value));
}

#[test]
fn golden_readable_names_of_a_filter() {
    let files = b"\x42\x0e\x0a\x05\x0a\x01x\x10\x01\x0a\x05\x0a\x03+/#\x42\0";
    let value = Bytes::from([&b"\x08\x01\x22\x11persistent://a/b/\x28\x01"[..], files].concat());
    let subscription = subscription_of("#".into(), value.clone()).unwrap();
    assert_eq!(["x", "y/1"].map(|path| subscription.readable.includes(path)), [false, true]);
    let key = SessionKey { role: None, client_id: "c".into() };
    assert_eq!(key.subscription("#", Some(&subscription)).value, Some(value));
}

#[test]
fn golden_grants_of_a_filter() {
    let key = SessionKey { role: None, client_id: "c".into() };
    for (tail, topics) in
        [(&b""[..], None), (b"\x32\0", Some(&[][..])), (b"\x32\x0a\x0a\x08\x07\0\0\0\0\0\0\0", Some(&[7]))]
    {
        let value = Bytes::from([b"\x08\x01\x22\x11persistent://a/b/\x28\x01", tail].concat());
        let subscription = subscription_of("#".into(), value.clone()).unwrap();
        assert_eq!(subscription.grants.topics(), topics);
        assert_eq!(key.subscription("#", Some(&subscription)).value, Some(value));
    }
}

#[test]
fn golden_copy_of_the_rules() {
    let (key, value) = (Bytes::from_static(b"\x08\x01\x10\x0a"), Bytes::from(crate::fuzz::STORED_RULES));
    let mut contents = Contents::default();
    contents.add(&key, value.clone()).unwrap();
    assert_eq!(rules(&contents.rules.unwrap()), LogRecord { key, value: Some(value) });
}

#[test]
fn golden_flight_with_its_retained_message() {
    let (key, qos) = (SessionKey { role: None, client_id: "c".into() }, QoS::AtLeastOnce);
    let publish = Publish { qos, retain: true, topic: "r".into(), payload: "x".into(), ..Publish::default() };
    let record = key.flight(Change::Sent(5, Some(Sent::Published { qos, source: None })), Some(&publish));
    let value = Bytes::from_static(b"\x08\x01\x22\x09\x33\x07\0\x01r\0\x01\0x");
    assert_eq!(record.value.as_ref(), Some(&value));
    let mut contents = Contents::default();
    contents.add(&record.key, value).unwrap();
    assert_eq!(contents.sessions[&key].retained, [(5, publish)]);
}

#[test]
fn golden_headers_with_their_optional_fields() {
    let key = SessionKey { role: None, client_id: "c".into() };
    for (tenant, connection, tail) in [
        (None, 0, &b""[..]),
        (Some(""), 0, b"\x3a\0"),
        (Some("t"), 0, b"\x3a\x01t"),
        (None, 7, b"\x41\x07\0\0\0\0\0\0\0"),
    ] {
        let tenant = tenant.map(Arc::from);
        let header =
            Header { is_persistent: true, has_prefix: true, expiry_s: 9, tenant, connection, ..Header::default() };
        let (record, value) = (key.header(Some(&header)), Bytes::from([b"\x08\x09\x10\x01\x30\x01", tail].concat()));
        assert_eq!(record.value.as_ref(), Some(&value));
        let mut contents = Contents::default();
        contents.add(&record.key, value).unwrap();
        assert_eq!(contents.sessions[&key].header, header);
    }
}
