//! Describes in JSON Schema the messages of Pulsar's `JSON` type, whose definitions are written in Avro's syntax.

use serde_json::{Map, Value, json};

use super::{Avro, Primitive, Shape, Type};

impl Avro<'_> {
    pub(crate) fn to_json_schema(&self) -> String {
        let mut named = self.named.iter().enumerate().map(|(index, named)| {
            let schema = match &named.shape {
                Shape::Record(fields, _) => {
                    let properties: Map<_, _> =
                        fields.iter().map(|field| (field.name.to_owned(), self.describe(&field.kind))).collect();
                    // Producers leave out fields that are null.
                    let required = fields.iter().filter(|field| !field.has_default && !is_nullable(&field.kind));
                    let required: Vec<_> = required.map(|field| field.name).collect();
                    json!({"title": named.name.simple, "type": "object", "properties": properties, "required": required})
                }
                // The Python client writes the number of a symbol.
                Shape::Enum(_) => json!({"type": ["string", "integer"]}),
                Shape::Fixed(_) => json!({"type": "string"}),
            };
            (format!("type{index}"), schema)
        });
        // Named types are listed in the order of their definitions, so a named root is the first.
        let named_root = if matches!(self.root, Type::Named(_)) { named.next() } else { None };
        let mut root = named_root.map_or_else(|| self.describe(&self.root), |(_, schema)| schema);
        if named.len() > 0 {
            root["definitions"] = Value::Object(named.collect());
        }
        root.to_string()
    }

    fn describe(&self, kind: &Type<'_>) -> Value {
        match kind {
            // Clients write dates and decimals in different ways.
            Type::Primitive(_, definition) if definition.get("logicalType").is_some() => json!({}),
            Type::Primitive(Primitive::Null, _) => json!({"type": "null"}),
            Type::Primitive(Primitive::Boolean, _) => json!({"type": "boolean"}),
            Type::Primitive(Primitive::Int | Primitive::Long, _) => json!({"type": "integer"}),
            Type::Primitive(Primitive::Float | Primitive::Double, _) => json!({"type": "number"}),
            Type::Primitive(Primitive::Bytes | Primitive::String, _) => json!({"type": "string"}),
            Type::Array(items, _) => json!({"type": "array", "items": self.describe(items)}),
            Type::Map(values, _) => json!({"type": "object", "additionalProperties": self.describe(values)}),
            Type::Union(branches) => json!({"anyOf": Vec::from_iter(branches.iter().map(|one| self.describe(one)))}),
            Type::Named(0) if matches!(self.root, Type::Named(_)) => json!({"$ref": "#"}),
            Type::Named(index) => json!({"$ref": format!("#/definitions/type{index}")}),
        }
    }
}

fn is_nullable(kind: &Type<'_>) -> bool {
    match kind {
        Type::Union(branches) => branches.iter().any(is_nullable),
        other => matches!(other, Type::Primitive(Primitive::Null, _)),
    }
}
