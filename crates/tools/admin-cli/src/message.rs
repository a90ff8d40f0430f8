//! Parses stored messages from admin API responses and prints them as `pulsar-admin` does.

use cli_tools::escape_value;
use http_client::HeaderMap;
use pulsar_proto::batch::BatchReader;
use serde_json::{Map, Value, json};

use crate::failure::Failure;
use crate::print::line;
use crate::server::Reply;

/// A single message, which may be part of a batch. All times are in Unix milliseconds.
#[derive(Debug)]
pub(crate) struct Message {
    /// The position of the entry, as `LEDGER:ENTRY`.
    position: String,
    batch_index: Option<usize>,
    publish_time: i64,
    event_time: i64,
    deliver_at: Option<i64>,
    /// The marker type, if this is a marker: a message that the broker writes for its own use.
    marker: Option<String>,
    /// The timestamp from the broker entry metadata.
    broker_time: Option<i64>,
    /// The message index from the broker entry metadata.
    index: Option<String>,
    properties: Map<String, Value>,
    payload: Vec<u8>,
}

pub(crate) fn print(out: &mut String, reply: &Reply, as_json: bool) -> Result<(), Failure> {
    // `pulsar-admin` shows only the first message of a batch.
    let Some(message) = read(reply)?.into_iter().next() else { return Ok(()) };
    if as_json {
        line(out, &message.json().to_string());
    } else {
        message.print(out, false);
    }
    Ok(())
}

/// Parses the messages of the entry in `reply`.
pub(crate) fn read(reply: &Reply) -> Result<Vec<Message>, Failure> {
    let headers = &reply.headers;
    let time = |name| header(headers, name).and_then(|text| cli_tools::time::date(&text).or_else(|| text.parse().ok()));
    let properties = header(headers, "x-pulsar-property").and_then(|text| serde_json::from_str(&text).ok());
    let entry = |batch_index, payload, event_time, properties| Message {
        position: header(headers, "x-pulsar-message-id").unwrap_or_default(),
        batch_index,
        publish_time: time("x-pulsar-publish-time").unwrap_or(0),
        event_time,
        deliver_at: time("x-pulsar-deliver-at-time"),
        marker: header(headers, "x-pulsar-marker-type"),
        broker_time: time("x-pulsar-broker-entry-metadata-timestamp"),
        index: header(headers, "x-pulsar-broker-entry-metadata-index"),
        properties,
        payload,
    };
    let count = header(headers, "x-pulsar-num-batch-message").and_then(|count| count.parse::<u32>().ok());
    let Some(count) = count else {
        let event_time = time("x-pulsar-event-time").unwrap_or(0);
        return Ok(vec![entry(None, reply.body.to_vec(), event_time, properties.unwrap_or_default())]);
    };
    let mut messages = Vec::new();
    for (at, message) in BatchReader::new(reply.body.clone(), count).enumerate() {
        let message = message.map_err(|error| Failure::Answer(error.to_string()))?;
        if message.metadata.compacted_out() {
            continue;
        }
        let pairs = message.metadata.properties.into_iter().map(|pair| (pair.key, pair.value.into()));
        let event_time = message.metadata.event_time.and_then(|time| i64::try_from(time).ok()).unwrap_or(0);
        messages.push(entry(Some(at), message.body.to_vec(), event_time, pairs.collect()));
    }
    Ok(messages)
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

impl Message {
    pub(crate) fn is_marker(&self) -> bool {
        self.marker.is_some()
    }

    pub(crate) fn print(&self, out: &mut String, with_marker: bool) {
        match self.batch_index {
            Some(index) => line(out, &format!("Batch Message ID: {}:{index}", self.position)),
            None => line(out, &format!("Message ID: {}", self.position)),
        }
        line(out, &format!("Publish time: {}", self.publish_time));
        line(out, &format!("Event time: {}", self.event_time));
        let optional = [
            ("Deliver at time", self.deliver_at.filter(|time| *time != 0).map(|time| time.to_string())),
            ("Marker Type", self.marker.clone().filter(|_| with_marker)),
            ("Broker entry metadata timestamp", self.broker_time.map(|time| time.to_string())),
            ("Broker entry metadata index", self.index.clone()),
        ];
        for (name, value) in optional {
            if let Some(value) = value {
                line(out, &format!("{name}: {value}"));
            }
        }
        if !self.properties.is_empty() {
            line(out, "Properties:");
            for (key, value) in &self.properties {
                line(out, &escape_value(&format!("{key}    {}", value.as_str().unwrap_or_default())));
            }
        }
        line(out, &dump(&self.payload));
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "messageId": self.position,
            "batchIndex": self.batch_index,
            "publishTime": self.publish_time,
            "eventTime": self.event_time,
            "properties": self.properties,
            "payload": String::from_utf8_lossy(&self.payload),
        })
    }
}

/// Formats a hex dump with sixteen bytes per line.
fn dump(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return String::new();
    }
    let rule = format!("+--------+{}+{}+", "-".repeat(49), "-".repeat(16));
    let columns: String = (0..16).map(|column| format!("  {column:x}")).collect();
    let mut out = format!("         +{}+\n         |{columns} |\n{rule}", "-".repeat(49));
    for (at, row) in bytes.chunks(16).enumerate() {
        let numbers: String = row.iter().map(|byte| format!(" {byte:02x}")).collect();
        let shown = |byte: &u8| if (0x20..0x7f).contains(byte) { char::from(*byte) } else { '.' };
        let text: String = row.iter().map(shown).collect();
        out.push_str(&format!("\n|{:08x}|{numbers:48} |{text:16}|", at * 16));
    }
    out + "\n" + &rule
}

#[cfg(test)]
mod tests {
    use super::dump;

    #[test]
    fn hex_dump_matches_pulsar_admin() {
        let expected = "\
         +-------------------------------------------------+
         |  0  1  2  3  4  5  6  7  8  9  a  b  c  d  e  f |
+--------+-------------------------------------------------+----------------+
|00000000| 68 65 6c 6c 6f 20 77 6f 72 6c 64 2c 20 68 65 6c |hello world, hel|
|00000010| 6c 6f 00                                        |lo.             |
+--------+-------------------------------------------------+----------------+";
        assert_eq!(dump(b"hello world, hello\0"), format!("{:9}{}", "", expected));
        assert_eq!(dump(b""), "");
    }
}
