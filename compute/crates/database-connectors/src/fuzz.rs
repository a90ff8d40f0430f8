//! Entry points for fuzzing the parsers of this crate. Each panics on a finding. The connectors never call them.

use connector::values::{Column, Type, Value, hex};
use connector::{Config, json};

use crate::change::settings::Settings;
use crate::change::{self, Change, Origin, Place, Table};
use crate::{jdbc, mysql, postgres};

/// Follows a binlog. Each event is its type, two bytes of length and its body.
pub fn binlog_events(input: &[u8]) {
    mysql::fuzz::follow(&settings("debezium"), input, |of, value| drop(envelopes(of, value)));
}

/// Decodes one value of a row image, which must then be JSON in both envelopes. The input is a column's meaning, its
/// type, two bytes of parameters, and the image.
pub fn binlog_values(input: &[u8]) {
    mysql::fuzz::decode(input, |of, value| {
        for text in envelopes(of, value) {
            let parsed = serde_json::from_slice::<serde::de::IgnoredAny>(&text);
            assert!(parsed.is_ok(), "{}", text.escape_ascii());
        }
    });
}

/// Parses a set of GTIDs, which must then survive being stored.
pub fn gtid_sets(input: &[u8]) {
    mysql::fuzz::gtids(&String::from_utf8_lossy(input));
}

/// Parses a JDBC URL of each database.
pub fn jdbc_urls(input: &[u8]) {
    jdbc::parse_urls(&String::from_utf8_lossy(input));
}

/// Parses a message of `pgoutput`.
pub fn pgoutput_messages(input: &[u8]) {
    postgres::fuzz::message(input);
}

/// Parses the text of a PostgreSQL value. The input is two bytes of type, a modifier, and the text.
pub fn postgres_values(input: &[u8]) {
    postgres::fuzz::value(input, |of, value| drop(envelopes(of, value)));
}

/// Returns an input for [`binlog_events`] that creates a table and inserts the number 7.
pub fn sample_binlog() -> Vec<u8> {
    let hex = |digits: &str| hex::decode(&digits.replace(' ', "")).expect("the digits are hexadecimal");
    let query = [hex("0000000000000000 04 0000 0000 73686f7000"), b"create table t (id int)".into()].concat();
    let map = hex("010000000000 0000 0473686f7000 017400 01 03 00 00");
    let events = [(15, vec![]), (2, query), (162, vec![0; 19]), (19, map)];
    let events = [&events[..], &[(23, hex("010000000000 0000 01 01 00 07000000")), (16, vec![0; 8])]].concat();
    events.iter().flat_map(|(kind, body)| [&[*kind, body.len() as u8, 0], &body[..]].concat()).collect()
}

fn settings(envelope: &str) -> Settings {
    let configs = json!({"database.hostname": "db", "database.user": "u", "topic.prefix": "p", "envelope": envelope});
    let config = Config::for_test(&mysql::SOURCE, configs).expect("the keys are valid");
    Settings::new(&config, "database").expect("the keys are valid")
}

/// Returns the payloads for a row with only this value.
fn envelopes(of: &Type, value: &Value<'_>) -> Vec<connector::Bytes> {
    thread_local!(static SETTINGS: [Settings; 2] = ["debezium", "maxwell"].map(settings));
    let place = Place::Wal { database: "d", lsn: 1 };
    let origin = Origin { time_ms: 0, transaction: None, index: 0, ends_transaction: true, place };
    let messages = |settings: &Settings| {
        let table =
            Table::new(settings, ("s", "t"), vec![Column::new("c", of.clone())], &[]).expect("the table has no key");
        change::messages(settings, &table, Change::Create(std::slice::from_ref(value)), origin, 0)
    };
    SETTINGS.with(|both| both.iter().flat_map(messages).flatten().map(|message| message.payload).collect())
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::testing::{hex, mutate};

    #[test]
    fn random_images_of_every_type_are_refused_or_become_json() {
        let (mut random, mut decoded) = (SmallRng::seed_from_u64(1), 0);
        for code in (1..=19).chain(242..=255) {
            for _ in 0..1500 {
                // Most parameters and lengths are valid only if they are small.
                let mut byte = || [random.random(), random.random_range(0..9), 0][random.random_range(0..3)];
                let mut input: Vec<u8> = (0..44).map(|_| byte()).collect();
                (input[0], input[1]) = (random.random(), code);
                mysql::fuzz::decode(&input, |_, _| decoded += 1);
                binlog_values(&input);
            }
        }
        assert!(decoded > 15_000, "{decoded}");
    }

    /// MySQL's binary form of `{"a": [1, "x"]}`.
    #[test]
    fn damaged_binary_json() {
        let input = hex("00 f5 0100 19 00 0100 1800 0b000100 020c00 61 0200 0c00 050100 0c0a00 0178");
        let mut found = String::new();
        mysql::fuzz::decode(&input, |_, value| found = format!("{value:?}"));
        assert_eq!(found, r#"Json("{\"a\":[1,\"x\"]}")"#);
        mutate(&input, binlog_values);
    }

    #[test]
    fn damaged_events_messages_and_texts() {
        let log = sample_binlog();
        let mut found = String::new();
        mysql::fuzz::follow(&settings("debezium"), &log, |_, value| found += &format!("{value:?}"));
        assert_eq!(found, "Int(7)");
        mutate(&log, binlog_events);

        let header = "77 0000000000000007 0000000000000008 0000000000000009";
        mutate(&hex(&format!("{header} 55000040004b00027400000001316e4e00027400000001326e")), pgoutput_messages);
        let texts =
            [(1700, "-12.50"), (790, "$1.00"), (1114, "2020-02-29 01:02:03.5"), (1186, "P1DT-1.5S"), (1562, "101")];
        for (type_id, text) in texts {
            mutate(&[&u16::to_be_bytes(type_id)[..], &[6], text.as_bytes()].concat(), postgres_values);
        }
    }
}
