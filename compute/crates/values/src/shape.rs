//! The nested types that a schema declares, for targets that have nested types of their own.

use prost_reflect::{Kind, MessageDescriptor};

use crate::avro::{self, MAX_FIELDS, Node};
use crate::{Column, Type, protobuf};

/// Deeper values count as JSON.
const MAX_DEPTH: usize = 16;

/// The type of a value. What has no fixed shape, such as a union or a record within itself, is [`Type::Json`].
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// It is never an array.
    Scalar(Type),
    List(Box<Shape>),
    /// The keys are text.
    Map(Box<Shape>),
    Record(Vec<(String, Shape)>),
}

/// Bounds the expansion of named types, which may be recursive or be used many times.
struct Expansion<T> {
    enclosing: Vec<T>,
    count: usize,
}

impl Shape {
    pub fn of_columns(columns: &[Column]) -> Shape {
        let of = |of: &Type| match of {
            Type::Array(element) => Shape::List(Box::new(Shape::Scalar((**element).clone()))),
            scalar => Shape::Scalar(scalar.clone()),
        };
        Shape::Record(columns.iter().map(|column| (column.name.clone(), of(&column.of))).collect())
    }

    pub fn of_avro(schema: &avro::Schema) -> Shape {
        Expansion { enclosing: Vec::new(), count: 0 }.avro(schema, schema.root)
    }

    pub fn of_protobuf(message: &MessageDescriptor) -> Shape {
        Expansion { enclosing: Vec::new(), count: 0 }.protobuf(&Kind::Message(message.clone()))
    }
}

impl<T: PartialEq> Expansion<T> {
    fn within(&mut self, node: T, expand: impl FnOnce(&mut Self) -> Shape) -> Shape {
        if self.count > MAX_FIELDS || self.enclosing.len() == MAX_DEPTH || self.enclosing.contains(&node) {
            return Shape::Scalar(Type::Json);
        }
        self.enclosing.push(node);
        let shape = expand(self);
        self.enclosing.pop();
        shape
    }
}

impl Expansion<usize> {
    fn avro(&mut self, schema: &avro::Schema, index: usize) -> Shape {
        self.count += 1;
        let index = schema.without_null(index);
        match &schema.nodes[index] {
            Node::Array(of) => self.within(index, |this| Shape::List(this.avro(schema, *of).into())),
            Node::Map(of) => self.within(index, |this| Shape::Map(this.avro(schema, *of).into())),
            Node::Record(fields) => self.within(index, |this| {
                Shape::Record(fields.iter().map(|field| (field.name.clone(), this.avro(schema, field.of))).collect())
            }),
            _ => Shape::Scalar(schema.scalar_type(index).unwrap_or(Type::Json)),
        }
    }
}

impl Expansion<MessageDescriptor> {
    fn protobuf(&mut self, kind: &Kind) -> Shape {
        self.count += 1;
        let scalar = protobuf::scalar_type(kind);
        let (Type::Json, Kind::Message(message)) = (&scalar, kind) else { return Shape::Scalar(scalar) };
        self.within(message.clone(), |this| {
            if let Some(value) = message.get_field(2).filter(|_| message.is_map_entry()) {
                return Shape::Map(this.protobuf(&value.kind()).into());
            }
            let fields = message.fields().map(|field| {
                let of = this.protobuf(&field.kind());
                (field.name().to_owned(), if field.is_list() { Shape::List(of.into()) } else { of })
            });
            Shape::Record(fields.collect())
        })
    }
}
