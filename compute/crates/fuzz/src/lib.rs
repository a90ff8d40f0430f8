//! The table of the fuzz targets of the second workspace, with valid inputs from which the fuzzer starts.
//!
//! It has the form of the table in `crates/testing/fuzz`, and shares that crate's libFuzzer program and its test of
//! seeded mutations. A test there checks that this table names every target.

#[cfg(test)]
#[path = "../../../../crates/testing/fuzz/src/mutations.rs"]
mod mutations;

/// A fuzz target.
pub struct Target {
    /// The name of the function, which is unique in both workspaces.
    pub name: &'static str,
    pub run: fn(&[u8]),
    /// Valid inputs. There is at least one.
    pub seeds: Vec<Vec<u8>>,
}

/// Builds a [`Target`] from its crate, its function and its seeds, each of which is text or bytes.
macro_rules! target {
    ($krate:ident :: $name:ident, $($seed:expr),+ $(,)?) => {
        Target { name: stringify!($name), run: $krate::fuzz::$name, seeds: vec![$(Vec::<u8>::from($seed)),+] }
    };
}

const RECORD: &str = concat!(
    r#"{"type":"record","name":"R","fields":[{"name":"a","type":["null","R"]},"#,
    r#"{"name":"b","type":{"type":"bytes","logicalType":"decimal","precision":5,"scale":2}},"#,
    r#"{"name":"c","type":{"type":"array","items":{"type":"long","logicalType":"timestamp-micros"}}}]}"#
);
const AVRO: &str = "\0\x0422\x02\x02\0";
const JSON: &str = r#"{"a":null,"b":128.50,"c":[1]}"#;

/// Returns all targets.
#[rustfmt::skip]
pub fn targets() -> Vec<Target> {
    let events: Vec<&str> = include_str!("../../values/golden/change-events-1.txt").lines().collect();
    vec![
        target!(database_connectors::binlog_events, database_connectors::fuzz::sample_binlog()),
        target!(database_connectors::binlog_values,
            hex("00 f5 0100 19 00 0100 1800 0b000100 020c00 61 0200 0c00 050100 0c0a00 0178"), hex("00 f6 0502 808032"),
            hex("00 12 0000 99a5443105")),
        target!(database_connectors::gtid_sets, "0-1-5,1-2-7", "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5:7"),
        target!(database_connectors::jdbc_urls,
            "jdbc:postgresql://[::1]:7/a%20b?user=u&sslmode=require&connectTimeout=5", "jdbc:mysql://db/shop?useSSL=false"),
        target!(database_connectors::pgoutput_messages,
            hex("77 0000000000000007 0000000000000008 0000000000000009 55000040004b00027400000001316e4e00027400000001326e")),
        target!(database_connectors::postgres_values,
            b"\x06\xa4\x06-12.50", b"\x04\x5a\x062020-02-29 01:02:03.5", b"\x04\xa2\x06P1DT-1.5S", b"\0\0\0{a,\"b\",NULL}"),
        target!(hulse_sql::postgres_requests,
            b"\0\0\0\x10\0\x03\0\0user\0u\0\0", b"Q\0\0\0\x06x\0D\0\0\0\x06S\0E\0\0\0\x09\0\0\0\0\0",
            hex("50 0000000d 00 7800 0001 00000017  42 00000016 00 00 0001 0001 0001 00000004 00000007 0000  53 00000004"),
            hex("06a4 0002 0000 4000 0002 000c 1388"), hex("04a2 0000000000000001 00000002 00000003"),
            hex("03ef 00000001 00000000 00000017 00000002 00000001 00000004 00000007 ffffffff"),
            b"\x04\xa02020-02-29 01:02:03.5+01", b"\x04\xcf{1.5,NULL}"),
        target!(iceberg_sink::manifest_lists, &include_bytes!("../../iceberg-sink/golden/manifest-list.avro")[..]),
        target!(iceberg_sink::parquet_rows, format!("{RECORD}\n{AVRO}"), format!("{RECORD}\n{JSON}")),
        Target { seeds: store_connectors::fuzz::kafka_seeds().into(), ..target!(store_connectors::kafka_responses, b"") },
        target!(store_connectors::store_settings, r#"a.Module required username='a' password="b\"";"#, "[::1]:2", "a.b:2"),
        target!(topic_tables::messages_to_columns, messages(4, AVRO), messages(2, JSON)),
        target!(topic_tables::postgres_constants,
            "{a, \"b\",NULL}\nFM9,990.09", "2026-03-29 02:30:00.5+05:30\nEurope/Berlin", "-1 day +02:03:04\nYYYY", "\\x00ff",
            "{\"a\":[-1.50e1,null]}\n(1|1.5)[^]a-c]+\\d{1,2}"),
        target!(values::avro, format!("{RECORD}\n{AVRO}"), format!("{RECORD}\n{JSON}")),
        target!(values::change_event, events[..3].join("\n"), events[4..7].join("\n")),
        target!(values::protobuf_values, hex("0a07 0a0161 1202 2001"), hex("0801 1002"), hex("2207 0a0152 1202 2809")),
        target!(values::texts,
            "decimal(5,2)\n-1.50", "instant(6)\n-0043-03-15T01:02:03.5Z", "duration(2)\n-838:59:59.01", "int(32)[]\n{1,NULL}"),
        target!(web_connectors::clickhouse_values,
            "Decimal(9, 2)\ndecimal(5,2)\n-1.50", "Nullable(DateTime64(3))\ninstant(6)\n2020-03-15T01:02:03.5Z",
            "Array(UInt8)\nint(32)[]\n{1,2}", "Float32\ndouble\n1.5"),
        target!(web_connectors::index_names, "logs-%{+yyyy.MM.dd}", "persistent://t/n/Topic-partition-1"),
    ]
}

fn hex(digits: &str) -> Vec<u8> {
    values::hex::decode(&digits.replace(' ', "")).expect("the digits are hexadecimal")
}

/// Builds an input for `messages_to_columns`. `kind` is the schema type's number in the protocol.
fn messages(kind: u8, payload: &str) -> Vec<u8> {
    let schema = [&[kind], RECORD.as_bytes()].concat();
    [&schema[..], &schema[..], payload.as_bytes()].join(&topic_tables::fuzz::SEPARATOR)
}
