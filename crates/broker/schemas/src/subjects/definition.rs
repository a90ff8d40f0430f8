//! A schema as Confluent's clients send it, what can be said about one in any of its three formats, and its conversion
//! to and from the schema of a topic. No I/O.

use std::collections::BTreeSet;

use broker_types::{Schema, SchemaCompatibility, SchemaType};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Reference;
use crate::avro::{Avro, in_java_layout, self_contained};
use crate::json::{Json, hash_text};
use crate::json_schema::JsonSchema;
use crate::json_tokens::Tokens;
use crate::limits::{MAX_RESOLVED_BYTES, Problem, Work};
use crate::protobuf::{Native, Protobuf, is_serialized};

/// The property of a topic's schema version that was copied from its subject.
pub(crate) const COPIED: &str = "__from_subject";

/// The language of a schema. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, prost::Enumeration)]
#[serde(rename_all = "UPPERCASE")]
pub enum Format {
    Avro = 0,
    Json = 1,
    Protobuf = 2,
}

/// How Confluent's registry writes a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Without comments, and with one layout.
    Canonical,
    /// Also with full names, and sorted wherever the order has no meaning.
    Normalized,
}

/// A schema, with the versions of other subjects that it uses.
#[derive(Clone, Debug)]
pub struct Definition {
    pub format: Format,
    pub text: String,
    pub references: Vec<Reference>,
}

/// A definition with the name and the text of all that it uses, each after what it uses in turn.
#[derive(Clone)]
pub(crate) struct Resolved {
    pub(crate) definition: Definition,
    pub(crate) imports: Vec<(String, String)>,
}

/// Which message type of a Protobuf file a topic's schema describes.
pub(crate) enum Root {
    At(Vec<usize>),
    /// The type of this name if the file has it, and otherwise a guess.
    Preferably(String),
}

/// A file of a topic's schema, in a format of the subjects.
pub(crate) struct Converted {
    pub(crate) name: String,
    pub(crate) format: Format,
    pub(crate) text: String,
    /// The indexes of the earlier files that it imports.
    pub(crate) imports: Vec<usize>,
}

impl Format {
    pub(crate) fn of(kind: SchemaType) -> Option<Format> {
        [Format::Avro, Format::Json, Format::Protobuf].into_iter().find(|format| format.schema_type() == kind)
    }

    fn schema_type(self) -> SchemaType {
        match self {
            Format::Avro => SchemaType::Avro,
            Format::Json => SchemaType::Json,
            Format::Protobuf => SchemaType::ProtobufNative,
        }
    }
}

impl Resolved {
    /// Validates the schema, and returns an identifier that does not depend on its spelling.
    pub(crate) fn guid(&self) -> Result<[u8; 16], Problem> {
        let canonical = match self.definition.format {
            Format::Avro => self.avro()?,
            Format::Json => self.json_schema()?.canonical(),
            Format::Protobuf => Protobuf::identity(&self.definition.text, &self.imports)?,
        };
        let mut hash = Sha256::new();
        hash_text(self.definition.format as u8, &canonical, &mut hash);
        let mut references = Vec::from_iter(&self.definition.references);
        references.sort_by_key(|reference| &reference.name);
        for Reference { name, subject, version } in references {
            [name, subject, &version.to_string()].into_iter().for_each(|part| hash_text(b'r', part, &mut hash));
        }
        Ok(*hash.finalize().first_chunk().expect("the hash has 32 bytes"))
    }

    /// Returns this valid schema as Confluent writes it, and its GUID. Returns `None` if that would exceed a limit, or
    /// change the indexes by which records name their Protobuf type.
    pub(crate) fn in_style(&self, style: Style) -> Option<(Resolved, [u8; 16])> {
        let Definition { format, text, mut references } = self.definition.clone();
        let text = match format {
            Format::Avro => in_java_layout(Tokens::parse(&text)?, style).to_string(),
            Format::Json if style == Style::Normalized => Tokens::parse(&text)?.sorted().to_string(),
            Format::Json => Tokens::parse(&text)?.to_string(),
            Format::Protobuf => Protobuf::in_style(&text, &self.imports, style)?,
        };
        if style == Style::Normalized && format != Format::Avro {
            references.sort_by(|one, other| (&one.subject, one.version).cmp(&(&other.subject, other.version)));
            references.dedup();
        }
        let schema = Resolved { definition: Definition { format, text, references }, imports: self.imports.clone() };
        let guid = schema.guid().ok().filter(|_| schema.bytes() <= MAX_RESOLVED_BYTES)?;
        Some((schema, guid))
    }

    /// Returns the text as it was registered, or that of a Protobuf descriptor.
    pub(crate) fn as_text(&self) -> Result<String, Problem> {
        let Definition { format, text, .. } = &self.definition;
        Ok(if *format == Format::Protobuf && is_serialized(text) { self.protobuf()?.text() } else { text.clone() })
    }

    /// Returns the Protobuf files of this schema in a form that does not depend on the subjects that have them.
    pub(crate) fn protobuf_files(&self) -> Option<BTreeSet<String>> {
        let root = (self.definition.format == Format::Protobuf).then(|| self.protobuf())?.ok()?;
        root.earlier_files().iter().chain([&root]).map(Protobuf::sorted_text).collect()
    }

    /// Checks this schema as a successor of `before`.
    pub(crate) fn follows(&self, before: &Resolved, level: SchemaCompatibility, work: &mut Work) -> Result<(), String> {
        use SchemaCompatibility::{Backward, BackwardTransitive, Forward, ForwardTransitive};
        if !matches!(level, Forward | ForwardTransitive) {
            let explain = |why: Problem| format!("the new schema cannot read its data: {}", why.into_text());
            self.can_read(before, work).map_err(explain)?;
        }
        if !matches!(level, Backward | BackwardTransitive) {
            let explain = |why: Problem| format!("it cannot read data of the new schema: {}", why.into_text());
            before.can_read(self, work).map_err(explain)?;
        }
        Ok(())
    }

    /// Returns the schema that a topic has for these records, or `None` if a Protobuf file lacks the message type.
    pub(crate) fn for_topic(&self, root: &Root) -> Result<Option<Schema>, Problem> {
        let data = match self.definition.format {
            Format::Avro => self.avro()?,
            Format::Json => self.json_schema()?.to_avro(),
            Format::Protobuf => {
                let file = self.protobuf()?;
                let message = match root {
                    Root::At(indexes) => file.message_at(indexes),
                    Root::Preferably(name) => file.message_named(name).or_else(|| file.likely_message()),
                };
                let Some(message) = message else { return Ok(None) };
                serde_json::to_string(&file.to_native(&message)).expect("a struct of strings encodes")
            }
        };
        let properties = [(COPIED.to_owned(), "true".to_owned())].into();
        let schema = Schema { kind: self.definition.format.schema_type(), data: data.into(), properties };
        crate::rules::validate(&schema)?;
        Ok(Some(schema))
    }

    pub(crate) fn protobuf(&self) -> Result<Protobuf, Problem> {
        Protobuf::parse(&self.definition.text, &self.imports)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.definition.text.len() + self.imports.iter().map(|(_, text)| text.len()).sum::<usize>()
    }

    fn can_read(&self, writer: &Resolved, work: &mut Work) -> Result<(), Problem> {
        work.spend((self.bytes() + writer.bytes()) / 8)?;
        match self.definition.format {
            format if format != writer.definition.format => Err("the schema type differs".into()),
            Format::Avro => {
                let (read, written) = (Json::parse(self.avro()?.as_bytes())?, Json::parse(writer.avro()?.as_bytes())?);
                Avro::parse(&read)?.can_read_all(&Avro::parse(&written)?, work)
            }
            Format::Json => self.json_schema()?.can_read(&writer.json_schema()?, work),
            Format::Protobuf => self.protobuf()?.can_read(&writer.protobuf()?),
        }
    }

    pub(crate) fn avro(&self) -> Result<String, Problem> {
        // A schema that defines several types may be imported under each of their names.
        let mut seen = runtime::HashSet::default();
        let imports = self.imports.iter().filter(|(_, text)| seen.insert(text));
        let imports: Vec<_> = imports.map(|(_, text)| Json::parse(text.as_bytes())).collect::<Result<_, _>>()?;
        self_contained(&Json::parse(self.definition.text.as_bytes())?, &imports)
    }

    fn json_schema(&self) -> Result<JsonSchema<'_>, Problem> {
        JsonSchema::parse(&self.definition.text, &self.imports)
    }
}

/// Converts a topic's schema. The last file is the schema itself. Returns `None` if it has no counterpart.
pub(crate) fn convert(schema: &Schema) -> Option<Vec<Converted>> {
    let format = Format::of(schema.kind).filter(|_| schema.data.len() <= MAX_RESOLVED_BYTES)?;
    let text = match format {
        Format::Avro => String::from_utf8_lossy(&schema.data).into_owned(),
        Format::Json => {
            let json = Json::parse(&schema.data).ok()?;
            // Old clients send a JSON Schema.
            Avro::parse(&json).map_or_else(|_| json.to_string(), |avro| avro.to_json_schema())
        }
        Format::Protobuf => {
            let root = Protobuf::of_native(&native(schema)?)?;
            let mut files = root.earlier_files();
            files.push(root);
            let converted = files.iter().map(|file| {
                let imports = (0..files.len()).filter(|index| file.imports(files[*index].name())).collect();
                Converted { name: file.name().to_owned(), format, text: file.serialized(), imports }
            });
            return Some(converted.collect());
        }
    };
    Some(vec![Converted { name: String::new(), format, text, imports: Vec::new() }])
}

pub(crate) fn native(schema: &Schema) -> Option<Native> {
    (schema.kind == SchemaType::ProtobufNative).then(|| serde_json::from_slice(&schema.data).ok()).flatten()
}

/// Returns the key under which a subject remembers a topic's schema. The message types of one file share it.
pub(crate) fn link_key(schema: &Schema) -> u64 {
    let data = native(schema).map_or(schema.data.clone(), |native| native.file_descriptor_set.into());
    let hash = Sha256::new().chain_update([schema.kind as u8]).chain_update(data).finalize();
    u64::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"))
}
