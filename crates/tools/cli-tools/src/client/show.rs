//! Prints messages in the format of `pulsar-client` 4.0.1.

use std::fmt::Write as _;
use std::io::Write as _;

use client::Message;
use client::schema::{Decoder, Schema, auto_consume};
use serde_json::Value;

use crate::failure::Failure;
use crate::terminal::{ContentOutput, escape_value, print_line};

/// Options that control how messages are printed.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Style {
    /// Show contents as a hex dump
    #[arg(long)]
    hex: bool,
    /// Do not print messages, only a count after every 1000
    #[arg(long)]
    hide_content: bool,
    /// How contents are read: as text, or with the schema that each message was written with, shown as JSON
    #[arg(long, value_name = "TYPE", value_enum, ignore_case = true, default_value_t)]
    schema_type: SchemaType,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum SchemaType {
    #[default]
    Bytes,
    #[value(name = "auto_consume")]
    AutoConsume,
}

impl Style {
    /// Returns the schema to subscribe with.
    pub(super) fn schema(self) -> Option<Schema> {
        (self.schema_type == SchemaType::AutoConsume).then(auto_consume)
    }

    /// Prints a message. `count` is the number of messages so far, including this one. Returns `false` if standard
    /// output is closed.
    pub(super) async fn print(self, message: &Message, count: u64, decoder: &mut Decoder) -> Result<bool, Failure> {
        let value = match self.schema_type {
            SchemaType::Bytes => None,
            SchemaType::AutoConsume => decoder.decode(message).await?,
        };
        Ok(match self {
            Style { hide_content: true, .. } if count.is_multiple_of(1000) => {
                print_line(&format!("Received {count} messages"))
            }
            Style { hide_content: true, .. } => true,
            Style { hex, .. } => {
                let mut out = ContentOutput::lock();
                writeln!(out, "----- got message -----\n{}", text(message, value, hex))
                    .and_then(|()| out.flush())
                    .is_ok()
            }
        })
    }
}

fn text(message: &Message, value: Option<Value>, hex: bool) -> String {
    let mut properties: Vec<String> = message.properties.iter().map(|(key, value)| format!("{key}={value}")).collect();
    properties.sort();
    let content = match value {
        None if message.is_null => "null".to_owned(),
        _ if hex => hex_dump(&message.payload),
        Some(Value::String(text)) => text,
        Some(value) => value.to_string(),
        None => String::from_utf8_lossy(&message.payload).into_owned(),
    };
    format!(
        "publishTime:[{}], eventTime:[{}], key:[{}], properties:[{}], content:{content}",
        message.publish_time_ms(),
        message.event_time_ms,
        escape_value(message.key.as_deref().unwrap_or("null")),
        escape_value(&properties.join(", ")),
    )
}

/// Formats a hex dump with sixteen bytes per line: offset, bytes and characters.
fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (index, line) in bytes.chunks(16).enumerate() {
        // Writing to a string cannot fail.
        let _ = write!(text, "{:08X} ", index * 16);
        line.iter().for_each(|byte| {
            let _ = write!(text, "{byte:02X} ");
        });
        text.push_str(&"   ".repeat(16 - line.len()));
        text.extend(line.iter().map(|byte| if (b' '..0x7f).contains(byte) { char::from(*byte) } else { '.' }));
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::hex_dump;

    #[test]
    fn hex_dumps_have_sixteen_bytes_a_line() {
        let mut bytes = b"0123456789abcdef".to_vec();
        bytes.extend([0, 0xff, b'x']);
        assert_eq!(
            hex_dump(&bytes),
            "00000000 30 31 32 33 34 35 36 37 38 39 61 62 63 64 65 66 0123456789abcdef\n\
             00000010 00 FF 78                                        ..x\n"
        );
        assert_eq!(hex_dump(&[]), "");
    }
}
