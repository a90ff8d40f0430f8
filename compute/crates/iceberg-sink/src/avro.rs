//! Avro's container files, with the types that manifests use. Readers need the field ids in the text of the schema, so
//! that is written as it is given.

use std::io::{Read, Write as _};

use connector::values::avro::{Corrupt, Input, Node, Schema};
use connector::values::{Fields, Value};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

const MAGIC: &[u8] = b"Obj\x01";
const MAX_BLOCK_BYTES: usize = 64 << 20;
/// The size at which a block is ended.
const BLOCK_BYTES: usize = 1 << 20;

pub(crate) struct Writer {
    text: String,
    schema: Schema,
    marker: [u8; 16],
    /// The blocks that are complete.
    blocks: Vec<u8>,
    block: Vec<u8>,
    count: i64,
}

/// A file whose header has been read.
pub(crate) struct Reader<'a> {
    metadata: Vec<(&'a [u8], &'a [u8])>,
    rest: &'a [u8],
}

impl Writer {
    pub(crate) fn new(schema: &serde_json::Value) -> Self {
        let text = schema.to_string();
        let schema = Schema::parse(text.as_bytes()).expect("the schemas of manifests are valid");
        let (schema, marker) = (schema.without_logical_types(), uuid::Uuid::new_v4().into_bytes());
        Writer { text, schema, marker, blocks: Vec::new(), block: Vec::new(), count: 0 }
    }

    /// Fields are found by their names and aliases. A missing one has its default, or is null. Values have no logical
    /// types. After an error the file is invalid.
    pub(crate) fn push(&mut self, value: &Value<'_>) -> Result<(), Corrupt> {
        if self.block.len() >= BLOCK_BYTES {
            self.end_block();
        }
        self.count += 1;
        encode(&self.schema, self.schema.root, value, &mut self.block)
    }

    fn end_block(&mut self) {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        let block = encoder.write_all(&self.block).and_then(|()| encoder.finish());
        long(std::mem::take(&mut self.count), &mut self.blocks);
        sized(&block.expect("writing to memory cannot fail"), &mut self.blocks);
        self.blocks.extend(self.marker);
        self.block.clear();
    }

    pub(crate) fn finish(mut self, metadata: &[(&str, String)]) -> Vec<u8> {
        if self.count > 0 {
            self.end_block();
        }
        let mut out = MAGIC.to_vec();
        long(metadata.len() as i64 + 2, &mut out);
        for (name, value) in [("avro.schema", self.text), ("avro.codec", "deflate".into())].iter().chain(metadata) {
            sized(name.as_bytes(), &mut out);
            sized(value.as_bytes(), &mut out);
        }
        out.push(0);
        out.extend(self.marker);
        out.extend(self.blocks);
        out
    }
}

impl<'a> Reader<'a> {
    pub(crate) fn new(file: &'a [u8]) -> Result<Self, Corrupt> {
        let mut input = Input(file.strip_prefix(MAGIC).ok_or("it is not a file of Avro")?);
        let mut metadata = Vec::new();
        while let count @ 1.. = input.block()? {
            for _ in 0..count {
                metadata.push((input.sized(None)?, input.sized(None)?));
            }
        }
        Ok(Reader { metadata, rest: input.0 })
    }

    pub(crate) fn metadata(&self, name: &str) -> Option<&'a [u8]> {
        self.metadata.iter().rfind(|(other, _)| *other == name.as_bytes()).map(|(_, value)| *value)
    }

    /// Calls `take` with each record, without logical types.
    pub(crate) fn read(&self, mut take: impl FnMut(Fields<'_>) -> Result<(), Corrupt>) -> Result<(), Corrupt> {
        let schema = self.metadata("avro.schema").and_then(Schema::parse).ok_or("its schema is invalid")?;
        let (schema, codec) = (schema.without_logical_types(), self.metadata("avro.codec").unwrap_or(b"null"));
        let mut input = Input(self.rest);
        let marker = input.array::<16>()?;
        while !input.0.is_empty() {
            let count = input.long()?;
            let block = decompress(codec, input.sized(None)?).ok_or("a block cannot be decompressed")?;
            let mut rest = Input(&block);
            for _ in 0..count {
                let Value::Record(fields) = schema.decode_next(&mut rest)? else { return Err("it has no records") };
                take(fields)?;
            }
            if !rest.0.is_empty() || input.array()? != marker {
                return Err("a block does not end with its records");
            }
        }
        Ok(())
    }
}

fn decompress(codec: &[u8], block: &[u8]) -> Option<Vec<u8>> {
    let reader: Box<dyn Read> = match codec {
        b"null" => Box::new(block),
        b"deflate" => Box::new(DeflateDecoder::new(block)),
        b"zstandard" => Box::new(zstd::Decoder::new(block).ok()?),
        b"snappy" if snap::raw::decompress_len(block).ok()? < MAX_BLOCK_BYTES => {
            return snap::raw::Decoder::new().decompress_vec(block.split_last_chunk::<4>()?.0).ok();
        }
        _ => return None,
    };
    let mut out = Vec::new();
    (reader.take(MAX_BLOCK_BYTES as u64).read_to_end(&mut out).ok()? < MAX_BLOCK_BYTES).then_some(out)
}

fn encode(schema: &Schema, node: usize, value: &Value<'_>, out: &mut Vec<u8>) -> Result<(), Corrupt> {
    match (&schema.nodes[node], value) {
        // Every union is that of null and one type.
        (Node::Union(_), Value::Null) => long(0, out),
        (Node::Union(branches), _) => {
            long(1, out);
            encode(schema, branches[1], value, out)?;
        }
        (Node::Boolean, Value::Bool(flag)) => out.push((*flag).into()),
        (Node::Integer(_), Value::Int(number)) => long(*number, out),
        (Node::String(_), Value::Text(text)) => sized(text.as_bytes(), out),
        (Node::Float, Value::Float(number)) => out.extend(number.to_le_bytes()),
        (Node::Double, Value::Double(number)) => out.extend(number.to_le_bytes()),
        (Node::Bytes(None, _), Value::Bytes(bytes)) => sized(bytes, out),
        (Node::Bytes(Some(size), _), Value::Bytes(bytes)) if bytes.len() == *size => out.extend_from_slice(bytes),
        (Node::Array(of), Value::Array(items)) => {
            long(items.len() as i64, out);
            items.iter().try_for_each(|item| encode(schema, *of, item, out))?;
            out.extend((!items.is_empty()).then_some(0));
        }
        (Node::Record(declared), Value::Record(fields)) => {
            for field in declared {
                let default =
                    field.default.as_ref().and_then(serde_json::Value::as_i64).map_or(Value::Null, Value::Int);
                let value = [&field.name].into_iter().chain(&field.aliases).find_map(|name| fields.get(name));
                encode(schema, field.of, value.unwrap_or(&default), out)?;
            }
        }
        _ => return Err("a field is missing, or has another type"),
    }
    Ok(())
}

fn long(number: i64, out: &mut Vec<u8>) {
    let mut zigzag = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

fn sized(bytes: &[u8], out: &mut Vec<u8>) {
    long(bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}
