//! The fuzz target of this crate.

use bytes::Bytes;

use crate::api::{Config, Now};
use crate::consumer_protocol::{Subscription, decode_assignment};
use crate::format::{Key, Record};
use crate::{Partition, Replay};

/// Reads the input as a message of the offsets topic, as a key, as each kind of value, and as a consumer's bytes.
pub fn kafka_group_records(input: &[u8]) {
    if let Ok(subscription) = Subscription::decode(input) {
        assert_eq!(Subscription::decode(&subscription.encode()), Ok(subscription));
    }
    let _ = decode_assignment(input);

    let now = Now { monotonic_ms: 0, unix_ms: 0, doubt_ms: 0 };
    let partition = Partition { topic: "t".to_owned(), index: 0 };
    let (offset, staged) = (Key::Offset(partition.clone()), Key::Staged(partition, 1));
    let keys = [offset, staged, Key::Classic, Key::Consumer, Key::Member("m".to_owned())];
    let mut replay = Replay::new(now);
    let bytes = Bytes::copy_from_slice(input);
    // An error is a valid result, and only a panic is a finding.
    let _ = replay.apply(&Record { key: bytes.clone(), value: None });
    let _ = replay.apply(&Record { key: Bytes::new(), value: Some(bytes) });
    for key in keys {
        let record = Record::new(key.encode("g"), input, 0);
        let _ = replay.apply(&record);
        crate::to_kafka_record(&record.key, record.value.as_deref(), |topic| Some(topic.to_owned()));
    }
    let config = Config {
        session_timeouts_ms: 1..=1000,
        initial_rebalance_delay_ms: 0,
        offsets_retention_ms: 1000,
        retention_check_interval_ms: 1000,
        max_batch_bytes: 1 << 20,
        confirms_reads: false,
    };
    replay.finish(config, now, &mut Vec::new());
}

/// Returns valid inputs for [`kafka_group_records`].
pub fn seeds() -> Vec<Vec<u8>> {
    let offset = b"\0\x04\0\0\0\0\0\0\0\x07\xff\xff\xff\xff\x02m\0\0\0\0\0\0\0\x01\0";
    let classic = b"\0\x03\0\x01c\0\0\0\x01\0\x01p\0\x01m\0\0\0\0\0\0\0\x01\0\0\0\x01\
        \0\x01m\xff\xff\0\x01c\0\x01h\0\0\0\x01\0\0\0\x01\0\0\0\x01s\0\0\0\x01a";
    let member = crate::format::encode_member(&crate::ConsumerMember::default());
    let message = crate::format::envelope::wrap(&Key::Classic.encode("g"), classic, 1);
    let owned = [("t".to_owned(), [0].into())].into();
    let subscription = Subscription { topics: ["t".to_owned()].into(), owned }.encode();
    vec![offset.to_vec(), classic.to_vec(), member.to_vec(), message.to_vec(), subscription.to_vec()]
}
