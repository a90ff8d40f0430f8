//! Whether data written with one Avro schema can be read with another.
//!
//! Pulsar asks Avro's `SchemaValidator`, whose verdicts differ from "Schema Resolution" in the Avro specification:
//!
//! - The symbols of enums are not compared, because an unknown symbol fails only the message that has it.
//! - The names of records need not match.
//! - A reader's union picks one branch for each written type, and the others are not tried if that one fails.

use runtime::{HashMap, HashSet};

use super::defaults::Defaults;
use super::{Avro, Field, Named, Primitive, Shape, Type};
use crate::limits::{MAX_COMPARISON_STEPS, MAX_DEPTH, Problem, Work};

/// The indexes of a reader's and a writer's named type.
type Pair = (usize, usize);

impl<'a> Avro<'a> {
    /// Checks that data written with `writer` can be read with this schema.
    ///
    /// # Errors
    /// The first incompatibility, or that the schemas are too complex to compare.
    pub(crate) fn can_read(&self, writer: &Avro<'a>, work: &mut Work) -> Result<(), Problem> {
        self.resolve(writer, Rules::Pulsar, work)
    }

    /// Like [`Self::can_read`], but also compares the names of records and the symbols of enums, as Confluent does.
    pub(crate) fn can_read_all(&self, writer: &Avro<'a>, work: &mut Work) -> Result<(), Problem> {
        self.resolve(writer, Rules::Specification, work)
    }

    fn resolve(&self, writer: &Avro<'a>, rules: Rules, work: &mut Work) -> Result<(), Problem> {
        let renamed = writer.renamed_for(self);
        let writer = renamed.as_ref().unwrap_or(writer);
        let allowed = work.steps_left.min(MAX_COMPARISON_STEPS);
        let mut resolution = Resolution {
            rules,
            reader: &self.named,
            writer: &writer.named,
            work: Work { steps_left: allowed },
            visited: HashSet::default(),
            fitting: HashMap::default(),
            equivalent: HashMap::default(),
            assumed_equivalent: Vec::new(),
        };
        let result = resolution.check(&self.root, &writer.root, 0);
        work.spend(allowed - resolution.work.steps_left)?;
        result
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    Pulsar,
    Specification,
}

struct Resolution<'a> {
    rules: Rules,
    reader: &'a [Named<'a>],
    writer: &'a [Named<'a>],
    work: Work,
    /// The records that have been or are being checked. Any failure ends the whole check, so once is enough.
    visited: HashSet<Pair>,
    /// The results of [`Self::fits`].
    fitting: HashMap<Pair, bool>,
    /// The results of [`Self::is_equivalent`] for named types. A recursive type counts as equivalent while its parts
    /// are compared.
    equivalent: HashMap<Pair, bool>,
    /// The entries of `equivalent` that may depend on such an assumption.
    assumed_equivalent: Vec<Pair>,
}

impl<'a> Resolution<'a> {
    /// Counts one step at `depth`, and returns the next depth.
    fn step(&mut self, depth: usize) -> Result<usize, Problem> {
        self.work.spend(1)?;
        if depth < MAX_DEPTH { Ok(depth + 1) } else { Err(Problem::too_complex()) }
    }

    fn check(&mut self, reader: &'a Type<'a>, writer: &'a Type<'a>, depth: usize) -> Result<(), Problem> {
        let depth = self.step(depth)?;
        if let Some(why) = self.mismatch(reader, writer)? {
            return Err(why.describe(self, reader, writer).into());
        }
        match (reader, writer) {
            (_, Type::Union(written)) => {
                let is_equivalent = self.rules == Rules::Pulsar && self.is_equivalent(reader, writer, depth)?;
                for pair in self.assumed_equivalent.drain(..) {
                    if !is_equivalent && self.equivalent.get(&pair) == Some(&true) {
                        self.equivalent.remove(&pair);
                    }
                }
                written.iter().filter(|_| !is_equivalent).try_for_each(|branch| self.check(reader, branch, depth))
            }
            (Type::Union(branches), _) => match self.choose_branch(branches, writer, depth)? {
                Some(branch) => self.check(branch, writer, depth),
                None => Err(Mismatch::Kind.describe(self, reader, writer).into()),
            },
            (Type::Array(reader, _), Type::Array(writer, _)) | (Type::Map(reader, _), Type::Map(writer, _)) => {
                self.check(reader, writer, depth)
            }
            (Type::Named(reader), Type::Named(writer)) if self.visited.insert((*reader, *writer)) => {
                self.common_fields((*reader, *writer))
                    .try_for_each(|(read, written)| self.check(read, written, depth))?;
                self.check_defaults((*reader, *writer), depth)
            }
            _ => Ok(()),
        }
    }

    /// Checks the defaults of the fields that only the reader's record has.
    fn check_defaults(&mut self, pair: Pair, depth: usize) -> Result<(), Problem> {
        let Named { name, shape: Shape::Record(fields, _), .. } = &self.reader[pair.0] else { return Ok(()) };
        let Shape::Record(_, written) = &self.writer[pair.1].shape else { return Ok(()) };
        let mut defaults = Defaults { named: self.reader, work: &mut self.work };
        for field in fields.iter().filter(|field| !written.contains_key(field.name)) {
            if !defaults.is_usable(field, depth)? {
                let why = "its default does not fit its type (for a union, the first branch)";
                return Err(format!("field `{}` of record {name} was not written and {why}", field.name).into());
            }
        }
        Ok(())
    }

    /// Compares two types without the types that they contain. Unions always pass.
    fn mismatch(&mut self, reader: &Type<'a>, writer: &Type<'a>) -> Result<Option<Mismatch<'a>>, Problem> {
        let (reader, writer) = match (reader, writer) {
            (Type::Union(_), _) | (_, Type::Union(_)) => return Ok(None),
            (Type::Array(..), Type::Array(..)) | (Type::Map(..), Type::Map(..)) => return Ok(None),
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) if reader == writer => return Ok(None),
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) if promotes(*writer, *reader) => return Ok(None),
            (Type::Named(reader), Type::Named(writer)) if self.visited.contains(&(*reader, *writer)) => {
                return Ok(None);
            }
            (Type::Named(reader), Type::Named(writer)) => (&self.reader[*reader], &self.writer[*writer]),
            _ => return Ok(Some(Mismatch::Kind)),
        };
        let has_same_name = reader.name.simple == writer.name.simple;
        Ok(match (&reader.shape, &writer.shape) {
            _ if self.rules == Rules::Specification && !has_same_name => Some(Mismatch::Kind),
            (Shape::Enum(symbols), Shape::Enum(written))
                if self.rules == Rules::Specification && reader.definition.get("default").is_none() =>
            {
                self.work.spend(symbols.iter().chain(written).map(|symbol| text_steps(symbol)).sum())?;
                let known: HashSet<_> = symbols.iter().collect();
                written.iter().find(|symbol| !known.contains(symbol)).map(|symbol| Mismatch::Symbol(symbol))
            }
            (Shape::Enum(_), Shape::Enum(_)) if has_same_name => None,
            (Shape::Fixed(size), Shape::Fixed(written)) if has_same_name && size == written => None,
            (Shape::Record(fields, _), Shape::Record(_, written)) => {
                // This also pays for `common_fields`, which follows.
                self.work.spend(fields.iter().map(|field| text_steps(field.name)).sum())?;
                let is_missing = |field: &&Field<'_>| !field.has_default && !written.contains_key(field.name);
                fields.iter().find(is_missing).map(|field| Mismatch::NewField(field.name))
            }
            _ => Some(Mismatch::Kind),
        })
    }

    /// The reader's and the writer's type of each field that two records have in common.
    fn common_fields(&self, pair: Pair) -> impl Iterator<Item = (&'a Type<'a>, &'a Type<'a>)> + use<'a> {
        let records = match (&self.reader[pair.0].shape, &self.writer[pair.1].shape) {
            (Shape::Record(fields, _), Shape::Record(written, by_name)) => Some((fields, written, by_name)),
            _ => None,
        };
        records.into_iter().flat_map(|(fields, written, by_name)| {
            fields.iter().filter_map(move |field| Some((&field.kind, &written[*by_name.get(field.name)?].kind)))
        })
    }

    /// Picks the branch of a reader's union for a written type: the one with the same full name or unnamed type, else a
    /// record that fits, else a promotion.
    fn choose_branch(
        &mut self,
        branches: &'a [Type<'a>],
        writer: &'a Type<'a>,
        depth: usize,
    ) -> Result<Option<&'a Type<'a>>, Problem> {
        self.work.spend(branches.len())?;
        let (readers, writers) = (self.reader, self.writer);
        let exact = branches.iter().find(|branch| match (branch, writer) {
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) => reader == writer,
            (Type::Array(..), Type::Array(..)) | (Type::Map(..), Type::Map(..)) => true,
            (Type::Named(reader), Type::Named(writer)) => {
                let (reader, writer) = (&readers[*reader], &writers[*writer]);
                reader.name == writer.name
                    && std::mem::discriminant(&reader.shape) == std::mem::discriminant(&writer.shape)
            }
            _ => false,
        });
        if exact.is_some() {
            return Ok(exact);
        }
        let mut chosen = None;
        for branch in branches {
            match (branch, writer) {
                (Type::Primitive(reader, _), Type::Primitive(writer, _)) if promotes(*writer, *reader) => {
                    return Ok(Some(branch));
                }
                (Type::Named(reader), Type::Named(written)) => {
                    let has_same_name = readers[*reader].name.simple == writers[*written].name.simple;
                    if (chosen.is_none() || has_same_name) && self.fits((*reader, *written), depth)? {
                        chosen = Some(branch);
                    }
                }
                _ => {}
            }
        }
        Ok(chosen)
    }

    /// Returns whether two named types are records that match down to the types of their fields, but no deeper.
    fn fits(&mut self, pair: Pair, depth: usize) -> Result<bool, Problem> {
        let depth = self.step(depth)?;
        if !matches!(self.writer[pair.1].shape, Shape::Record(..)) {
            return Ok(false);
        }
        if let Some(known) = self.fitting.get(&pair) {
            return Ok(*known);
        }
        // An entry of the map costs more than a comparison.
        self.work.spend(4)?;
        self.fitting.insert(pair, true);
        let mut fits = self.mismatch(&Type::Named(pair.0), &Type::Named(pair.1))?.is_none();
        let mut fields = self.common_fields(pair);
        while fits && let Some(types) = fields.next() {
            fits = match types {
                (_, Type::Union(_)) => true,
                (Type::Union(branches), writer) => self.choose_branch(branches, writer, depth)?.is_some(),
                (reader, writer) => self.mismatch(reader, writer)?.is_none(),
            };
        }
        self.fitting.insert(pair, fits);
        Ok(fits)
    }

    /// Returns whether two types have the same structure and names, apart from namespaces.
    fn is_equivalent(&mut self, reader: &'a Type<'a>, writer: &'a Type<'a>, depth: usize) -> Result<bool, Problem> {
        let depth = self.step(depth)?;
        let pair = match (reader, writer) {
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) => return Ok(reader == writer),
            (Type::Array(reader, _), Type::Array(writer, _)) | (Type::Map(reader, _), Type::Map(writer, _)) => {
                return self.is_equivalent(reader, writer, depth);
            }
            (Type::Union(reader), Type::Union(writer)) if reader.len() == writer.len() => {
                return self.are_equivalent(reader.iter().zip(writer), depth);
            }
            (Type::Named(reader), Type::Named(writer)) => (*reader, *writer),
            _ => return Ok(false),
        };
        if let Some(known) = self.equivalent.get(&pair) {
            return Ok(*known);
        }
        self.work.spend(4)?;
        self.equivalent.insert(pair, true);
        self.assumed_equivalent.push(pair);
        let (reader, writer) = (&self.reader[pair.0], &self.writer[pair.1]);
        let is_equivalent = match (&reader.shape, &writer.shape) {
            _ if reader.name.simple != writer.name.simple => false,
            (Shape::Fixed(size), Shape::Fixed(written)) => size == written,
            (Shape::Enum(symbols), Shape::Enum(written)) => {
                self.work.spend(symbols.iter().copied().map(text_steps).sum())?;
                symbols == written
            }
            (Shape::Record(fields, _), Shape::Record(written, _)) => {
                self.work.spend(fields.iter().map(|field| text_steps(field.name)).sum())?;
                fields.iter().map(|field| field.name).eq(written.iter().map(|field| field.name))
                    && self.are_equivalent(
                        fields.iter().zip(written).map(|(one, other)| (&one.kind, &other.kind)),
                        depth,
                    )?
            }
            _ => false,
        };
        self.equivalent.insert(pair, is_equivalent);
        Ok(is_equivalent)
    }

    fn are_equivalent(
        &mut self,
        types: impl Iterator<Item = (&'a Type<'a>, &'a Type<'a>)>,
        depth: usize,
    ) -> Result<bool, Problem> {
        for (reader, writer) in types {
            if !self.is_equivalent(reader, writer, depth)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Why a reader's type does not match a writer's.
enum Mismatch<'a> {
    Kind,
    /// The reader has this field without a default, and the writer lacks it.
    NewField(&'a str),
    /// Only the writer's enum has this symbol.
    Symbol(&'a str),
}

impl Mismatch<'_> {
    fn describe(&self, resolution: &Resolution<'_>, reader: &Type<'_>, writer: &Type<'_>) -> String {
        let (reader, writer) = (describe(resolution.reader, reader), describe(resolution.writer, writer));
        match self {
            Mismatch::Kind => format!("{writer} cannot be read as {reader}"),
            Mismatch::Symbol(name) => format!("{reader} has neither the symbol `{name}` nor a default"),
            Mismatch::NewField(name) => format!("field `{name}` of {reader} was not written and has no default"),
        }
    }
}

fn describe(named: &[Named<'_>], kind: &Type<'_>) -> String {
    match kind {
        Type::Primitive(primitive, _) => format!("{primitive:?}").to_lowercase(),
        Type::Array(..) => "an array".to_owned(),
        Type::Map(..) => "a map".to_owned(),
        Type::Union(_) => "any branch of the union".to_owned(),
        Type::Named(index) => match &named[*index] {
            Named { name, shape: Shape::Record(..), .. } => format!("record {name}"),
            Named { name, shape: Shape::Enum(_), .. } => format!("enum {name}"),
            Named { name, shape: Shape::Fixed(size), .. } => format!("fixed {name} of {size} bytes"),
        },
    }
}

/// The steps that it takes to hash or compare a name.
fn text_steps(name: &str) -> usize {
    1 + name.len() / 32
}

/// Returns whether Avro converts a written type to a different type of the reader.
fn promotes(writer: Primitive, reader: Primitive) -> bool {
    use Primitive::{Bytes, Double, Float, Int, Long, String};
    matches!(
        (writer, reader),
        (Int, Long) | (Int | Long, Float) | (Int | Long | Float, Double) | (String, Bytes) | (Bytes, String)
    )
}
