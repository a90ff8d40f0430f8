//! Rewrites Avro values from one version of a schema into another, because all messages of a Pulsar batch have one.
//!
//! **Invariant:** a reader of the rewritten value gets what was written, or fails. So a field is dropped only if it has
//! its default, or has none that a reader could take instead.

use prost::encoding::{decode_varint, encode_varint};

use super::{Avro, Field, Named, Primitive, Shape, Type};
use crate::json::Json;
use crate::limits::{MAX_DEPTH, Work};

/// The versions of one batch that are tried as the common one.
const MAX_CANDIDATES: usize = 8;

/// Chooses one of `schemas`, which are ordered newest first, and rewrites `values` into it. Each value comes with the
/// index of its schema. The choice is the schema that fails for the fewest values, and then drops the fewest fields.
pub(crate) fn unify(schemas: &[&[u8]], values: &[(usize, &[u8])]) -> Option<(usize, Vec<Option<Vec<u8>>>)> {
    let trees: Vec<_> =
        schemas.iter().take(MAX_CANDIDATES).map(|text| Json::parse(text).ok()).collect::<Option<_>>()?;
    let parsed: Vec<_> = trees.iter().map(|tree| Avro::parse(tree).ok()).collect::<Option<_>>()?;
    let attempts = parsed.iter().enumerate().map(|(index, reader)| {
        let renamed: Vec<_> = parsed.iter().map(|writer| writer.renamed_for(reader)).collect();
        let (mut work, mut dropped) = (Work::for_check(), 0);
        let rewrite = |&(schema, mut input): &(usize, &[u8])| {
            if schema == index {
                return Some(input.to_vec());
            }
            let writer = renamed.get(schema)?.as_ref().unwrap_or(&parsed[schema]);
            let mut rewriter = Rewriter { reader: &reader.named, writer: &writer.named, work: &mut work, dropped: 0 };
            let mut out = Vec::new();
            rewriter.value(&reader.root, &writer.root, &mut input, &mut out, 0)?;
            dropped += rewriter.dropped;
            input.is_empty().then_some(out)
        };
        let rewritten: Vec<_> = values.iter().map(rewrite).collect();
        ((rewritten.iter().filter(|value| value.is_none()).count(), dropped), index, rewritten)
    });
    attempts.min_by_key(|(losses, ..)| *losses).map(|(_, index, rewritten)| (index, rewritten))
}

/// Reads a zigzag varint.
pub(crate) fn take_long(input: &mut &[u8]) -> Option<i64> {
    decode_varint(input).ok().map(|raw| (raw >> 1) as i64 ^ -((raw & 1) as i64))
}

pub(crate) fn put_long(value: i64, out: &mut Vec<u8>) {
    encode_varint(((value << 1) ^ (value >> 63)) as u64, out);
}

struct Rewriter<'a> {
    reader: &'a [Named<'a>],
    writer: &'a [Named<'a>],
    /// Counts values and bytes, so it also bounds the output.
    work: &'a mut Work,
    dropped: usize,
}

impl Rewriter<'_> {
    fn step(&mut self, cost: usize, depth: usize) -> Option<usize> {
        (self.work.spend(cost).is_ok() && depth < MAX_DEPTH).then_some(depth + 1)
    }

    fn value(
        &mut self,
        to: &Type<'_>,
        from: &Type<'_>,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        depth: usize,
    ) -> Option<()> {
        let depth = self.step(1, depth)?;
        match (to, from) {
            (_, Type::Union(branches)) => self.value(to, branches.get(take_size(input)?)?, input, out, depth),
            (Type::Union(branches), _) => {
                self.step(branches.len(), depth)?;
                let exact = branches.iter().position(|branch| match (branch, from) {
                    (Type::Primitive(one, _), Type::Primitive(other, _)) => one == other,
                    (Type::Named(one), Type::Named(other)) => self.reader[*one].name == self.writer[*other].name,
                    _ => std::mem::discriminant(branch) == std::mem::discriminant(from),
                });
                let (start, unread) = (out.len(), *input);
                exact.map_or(0..branches.len(), |index| index..index + 1).find_map(|index| {
                    out.truncate(start);
                    *input = unread;
                    put_long(index as i64, out);
                    self.value(&branches[index], from, input, out, depth)
                })
            }
            (Type::Primitive(to, _), Type::Primitive(from, _)) => {
                let start = out.len();
                primitive(*to, *from, input, out)?;
                self.work.spend(out.len() - start).ok()
            }
            (Type::Array(item, _), Type::Array(written, _)) | (Type::Map(item, _), Type::Map(written, _)) => loop {
                let count = take_long(input)?;
                put_long(count.checked_abs()?, out);
                match count {
                    0 => return Some(()),
                    // The size of the block follows a negative count.
                    ..0 => _ = take_long(input)?,
                    1.. => {}
                }
                for _ in 0..count.unsigned_abs() {
                    if matches!(to, Type::Map(..)) {
                        primitive(Primitive::String, Primitive::String, input, out)?;
                    }
                    self.value(item, written, input, out, depth)?;
                }
            },
            (Type::Named(to), Type::Named(from)) => self.named((*to, *from), input, out, depth),
            _ => None,
        }
    }

    fn named(&mut self, pair: (usize, usize), input: &mut &[u8], out: &mut Vec<u8>, depth: usize) -> Option<()> {
        let (to, from) = (&self.reader[pair.0], &self.writer[pair.1]);
        match (&to.shape, &from.shape) {
            _ if to.name.simple != from.name.simple => return None,
            (Shape::Fixed(size), Shape::Fixed(written)) if size == written => {
                out.extend(input.split_off(..*size as usize)?);
            }
            (Shape::Enum(symbols), Shape::Enum(written)) => {
                self.symbol(symbols, written.get(take_size(input)?)?, out)?
            }
            (Shape::Record(fields, by_name), Shape::Record(written, _)) => {
                self.step(fields.len(), depth)?;
                let mut parts = vec![None; fields.len()];
                for field in written {
                    match by_name.get(field.name) {
                        Some(&at) => {
                            self.value(&fields[at].kind, &field.kind, input, parts[at].insert(Vec::new()), depth)?
                        }
                        None => self.drop_field(field, input, depth)?,
                    }
                }
                for (field, part) in fields.iter().zip(parts) {
                    match part {
                        Some(part) => out.extend(part),
                        None => self.put_default(&field.kind, field.definition.get("default")?, out, depth)?,
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn drop_field(&mut self, field: &Field<'_>, input: &mut &[u8], depth: usize) -> Option<()> {
        self.dropped += 1;
        let mut own = Rewriter { reader: self.writer, writer: self.writer, work: self.work, dropped: 0 };
        let (mut value, mut default) = (Vec::new(), Vec::new());
        own.value(&field.kind, &field.kind, input, &mut value, depth)?;
        let Some(json) = field.definition.get("default") else { return Some(()) };
        own.put_default(&field.kind, json, &mut default, depth).filter(|()| value == default)
    }

    fn symbol(&mut self, symbols: &[&str], symbol: &str, out: &mut Vec<u8>) -> Option<()> {
        put_long(symbols.iter().position(|known| self.work.spend(1).is_err() || *known == symbol)? as i64, out);
        self.work.spend(1).ok()
    }

    /// Encodes a default of the reader's schema.
    fn put_default(&mut self, kind: &Type<'_>, json: &Json, out: &mut Vec<u8>, depth: usize) -> Option<()> {
        let depth = self.step(4 + json.as_str().map_or(0, str::len), depth)?;
        let bytes = |text: &str| Vec::from_iter(text.chars().map(|one| one as u8));
        match (kind, json) {
            (Type::Primitive(Primitive::Null, _), Json::Null) => {}
            (Type::Primitive(Primitive::Boolean, _), Json::Bool(value)) => out.push((*value).into()),
            (Type::Primitive(Primitive::Int | Primitive::Long, _), Json::Number(n)) => put_long(n.as_i64()?, out),
            (Type::Primitive(Primitive::Float, _), Json::Number(n)) => out.extend((n.as_f64()? as f32).to_le_bytes()),
            (Type::Primitive(Primitive::Double, _), Json::Number(n)) => out.extend(n.as_f64()?.to_le_bytes()),
            (Type::Primitive(Primitive::String, _), Json::String(text)) => put_bytes(text.as_bytes(), out),
            (Type::Primitive(Primitive::Bytes, _), Json::String(text)) => put_bytes(&bytes(text), out),
            (Type::Union(branches), _) => {
                out.push(0);
                self.put_default(branches.first()?, json, out, depth)?;
            }
            (Type::Array(inner, _), Json::Array(_)) | (Type::Map(inner, _), Json::Object(_)) => {
                let items = json.as_array().unwrap_or_default().iter().map(|item| (None, item));
                for (key, item) in items.chain(json.members().map(|(key, item)| (Some(key), item))) {
                    put_long(1, out);
                    if let Some(key) = key {
                        self.step(key.len(), depth)?;
                        put_bytes(key.as_bytes(), out);
                    }
                    self.put_default(inner, item, out, depth)?;
                }
                out.push(0);
            }
            (Type::Named(index), _) => match &self.reader[*index].shape {
                Shape::Enum(symbols) => self.symbol(symbols, json.as_str()?, out)?,
                Shape::Fixed(size) => out.extend(json.as_str().map(bytes).filter(|all| all.len() as u64 == *size)?),
                Shape::Record(fields, _) => fields.iter().try_for_each(|field| {
                    self.put_default(&field.kind, json.get(field.name).or(field.definition.get("default"))?, out, depth)
                })?,
            },
            _ => return None,
        }
        Some(())
    }
}

fn primitive(to: Primitive, from: Primitive, input: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    use Primitive::{Boolean, Bytes, Double, Float, Int, Long, Null, String};
    match (to, from) {
        (Null, Null) => {}
        (Boolean, Boolean) => out.extend(input.split_off(..1)?),
        (Int | Long, Int) | (Long, Long) => put_long(take_long(input)?, out),
        (Float, Float) => out.extend(input.split_off(..4)?),
        (Double, Double) => out.extend(input.split_off(..8)?),
        (Float, Int | Long) => out.extend((take_long(input)? as f32).to_le_bytes()),
        (Double, Int | Long) => out.extend((take_long(input)? as f64).to_le_bytes()),
        (Double, Float) => {
            out.extend(f64::from(f32::from_le_bytes(*input.split_off(..4)?.first_chunk()?)).to_le_bytes())
        }
        (Bytes | String, Bytes | String) => {
            let size = take_size(input)?;
            put_bytes(input.split_off(..size)?, out);
        }
        _ => return None,
    }
    Some(())
}

pub(super) fn take_size(input: &mut &[u8]) -> Option<usize> {
    take_long(input)?.try_into().ok()
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_long(bytes.len() as i64, out);
    out.extend(bytes);
}
