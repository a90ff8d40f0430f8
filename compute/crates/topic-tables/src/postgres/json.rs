//! The types `json` and `jsonb`, and their operators.
//!
//! A value is a struct whose only field is its text, so that no function or comparison of DataFusion takes it for
//! text. The text of `jsonb` is always the one that PostgreSQL prints.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, StringArray, StructArray};
use datafusion::arrow::datatypes::DataType::{self, Boolean, Struct, Utf8};
use datafusion::arrow::datatypes::{Field, Fields};
use datafusion::common::{DataFusionError, Result, exec_datafusion_err, exec_err};
use datafusion::logical_expr::planner::RawBinaryExpr;
use datafusion::logical_expr::{Expr, lit, when};
use datafusion::sql::sqlparser::ast::BinaryOperator as Op;
use datafusion_functions_json::udfs::{json_as_text_udf, json_contains_udf, json_get_json_udf};
use jiter::{Jiter, JiterError};
use serde_json::Value;

use super::casts::{elements, strict};
use super::kernel::{each, kernel, pairwise};
use super::names::SEPARATOR;
use super::operators::{Scope, constant};
use super::syntax::without_exponent;

/// `jsonb` writes a number with all its zeros. This covers every double, and bounds how far a text grows.
const MAX_EXPONENT: u16 = 400;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Json {
    Plain,
    Binary,
}

/// How the numbers of `jsonb` are written.
#[derive(Clone, Copy)]
enum Numbers {
    WithScale,
    /// Equal numbers get the same text.
    Shortest,
}

impl Json {
    pub(super) fn named(name: &str) -> Option<Json> {
        [Json::Plain, Json::Binary].into_iter().find(|json| json.name() == name)
    }

    pub(super) fn of(data_type: &DataType) -> Option<Json> {
        let Struct(fields) = data_type else { return None };
        let [only] = &fields[..] else { return None };
        Json::named(only.name().strip_suffix(SEPARATOR)?).filter(|_| *only.data_type() == Utf8)
    }

    pub(crate) fn data_type(self) -> DataType {
        Struct(self.fields())
    }

    pub(super) fn parse(self, texts: &StringArray) -> Result<ArrayRef> {
        let stored = |text: &str| {
            // This also bounds the depth.
            let mut tokens = Jiter::new(text.as_bytes());
            tokens.next_skip().and_then(|()| tokens.finish()).map_err(invalid)?;
            if self == Json::Binary { normalized(text.trim_ascii(), Numbers::WithScale) } else { Ok(text.to_owned()) }
        };
        Ok(self.wrap(each(texts, stored)?))
    }

    fn name(self) -> &'static str {
        if self == Json::Binary { "jsonb" } else { "json" }
    }

    fn fields(self) -> Fields {
        vec![Field::new(format!("{}{SEPARATOR}", self.name()), Utf8, true)].into()
    }

    fn wrap(self, texts: StringArray) -> ArrayRef {
        let nulls = texts.nulls().cloned();
        Arc::new(StructArray::new(self.fields(), vec![Arc::new(texts)], nulls))
    }
}

impl Scope<'_> {
    /// Plans a JSON operator, unless DataFusion's is right. PostgreSQL has none for text, which is not validated.
    pub(super) fn json_access(&self, RawBinaryExpr { op, left, right }: &RawBinaryExpr) -> Result<Option<Expr>> {
        if !matches!(op, Op::Arrow | Op::LongArrow | Op::HashArrow | Op::HashLongArrow | Op::Question) {
            return Ok(None);
        }
        let (json, step) = (self.with_input_columns(left.clone())?, self.with_input_columns(right.clone())?);
        match (Json::of(&self.type_of(&json)?), op) {
            (Some(of), _) => self.json_operator(of, json, op, step).map(Some),
            (None, Op::Question) => {
                when(json.clone().is_not_null(), json_contains_udf().call(vec![json, step])).end().map(Some)
            }
            (None, Op::HashArrow | Op::HashLongArrow) if let Some(path) = constant(&step).and_then(elements) => {
                let steps = path.iter().flatten().map(|key| key.parse::<i64>().map_or_else(|_| lit(key), lit));
                let function = if *op == Op::HashArrow { json_get_json_udf() } else { json_as_text_udf() };
                Ok(Some(function.call([json].into_iter().chain(steps).collect())))
            }
            (None, _) => Ok(None),
        }
    }

    fn json_operator(&self, of: Json, json: Expr, operator: &Op, step: Expr) -> Result<Expr> {
        let is_index = self.type_of(&step)?.is_integer();
        let (name, operands) = (format!("json{operator}[{is_index}]"), vec![json, self.cast(step, &Utf8)?]);
        let (is_path, gives_text) = match operator {
            Op::Arrow => (false, false),
            Op::LongArrow => (false, true),
            Op::HashArrow => (true, false),
            Op::HashLongArrow => (true, true),
            _ => {
                return Ok(kernel(name, operands, Boolean, |arrays| {
                    let keys = strict(&arrays[1], &Utf8)?;
                    let found: BooleanArray = pairwise(texts(&arrays[0]), keys.as_string::<i32>(), has_key)?;
                    Ok(Arc::new(found))
                }));
            }
        };
        let find = move |json: &str, step: &str| {
            let json = json.trim_ascii();
            let found = match is_path {
                true => at_path(json, step)?,
                false if json.starts_with('[') == is_index => child(json, step)?,
                // `jsonb` stores a scalar as an array with one element.
                false if of == Json::Binary && is_index && !json.starts_with('{') => {
                    ["0", "-1"].contains(&step).then_some(json)
                }
                false => None,
            };
            match found {
                Some("null") if gives_text => Ok(None),
                Some(quoted) if gives_text && quoted.starts_with('"') => string(quoted).map(Some),
                other => Ok(other.map(str::to_owned)),
            }
        };
        Ok(kernel(name, operands, if gives_text { Utf8 } else { of.data_type() }, move |arrays| {
            let found: Vec<_> = pairwise(texts(&arrays[0]), strict(&arrays[1], &Utf8)?.as_string::<i32>(), find)?;
            let found: StringArray = found.into_iter().map(Option::flatten).collect();
            Ok(if gives_text { Arc::new(found) } else { of.wrap(found) })
        }))
    }
}

/// The array must have one of the two types.
pub(super) fn texts(array: &ArrayRef) -> impl Iterator<Item = Option<&str>> {
    let texts = array.as_struct().column(0).as_string::<i32>();
    texts.iter().enumerate().map(|(row, text)| text.filter(|_| array.is_valid(row)))
}

/// Returns texts that are the same for equal values.
pub(super) fn identities(array: &ArrayRef) -> Result<StringArray> {
    each(texts(array), |json| normalized(json.trim_ascii(), Numbers::Shortest))
}

fn invalid(error: JiterError) -> DataFusionError {
    exec_datafusion_err!("invalid input for type json: {error}")
}

fn string(quoted: &str) -> Result<String> {
    match Jiter::new(quoted.as_bytes()).next_str().map_err(invalid)? {
        text if text.contains('\0') => exec_err!("\\u0000 cannot be converted to text"),
        text => Ok(text.to_owned()),
    }
}

/// Returns the members of an object, or the elements of an array with empty names.
fn children(json: &str) -> Result<Vec<(String, &str)>> {
    let (mut tokens, mut found) = (Jiter::new(json.as_bytes()), Vec::new());
    loop {
        let name = match (json.as_bytes().first(), found.is_empty()) {
            (Some(b'{'), true) => tokens.next_object(),
            (Some(b'{'), false) => tokens.next_key(),
            (Some(b'['), true) => tokens.next_array().map(|next| next.map(|_| "")),
            (Some(b'['), false) => tokens.array_step().map(|next| next.map(|_| "")),
            _ => Ok(None),
        };
        let Some(name) = name.map_err(invalid)?.map(str::to_owned) else { return Ok(found) };
        let start = tokens.current_index();
        tokens.next_skip().map_err(invalid)?;
        found.push((name, json[start..tokens.current_index()].trim_ascii()));
    }
}

/// Of two members with one name, the last counts. A negative index counts from the end.
fn child<'a>(json: &'a str, step: &str) -> Result<Option<&'a str>> {
    let all = children(json)?;
    let found = match step.parse::<isize>() {
        _ if json.starts_with('{') => all.iter().rfind(|(name, _)| name == step),
        Ok(index @ 0..) => all.get(index.unsigned_abs()),
        Ok(index) => all.iter().nth_back(index.unsigned_abs() - 1),
        Err(_) => None,
    };
    Ok(found.map(|(_, value)| *value))
}

fn at_path<'a>(json: &'a str, path: &str) -> Result<Option<&'a str>> {
    let steps = elements(path).ok_or_else(|| exec_datafusion_err!("invalid path {path}: write it as in '{{a,0}}'"))?;
    steps.into_iter().try_fold(Some(json), |at, step| at.zip(step).map_or(Ok(None), |(at, step)| child(at, &step)))
}

/// Returns whether a text is a name in an object, a string in an array, or the value itself.
fn has_key(json: &str, key: &str) -> Result<bool> {
    let (json, quoted) = (json.trim_ascii(), Value::from(key).to_string());
    let is_key = |(name, value): &(String, &str)| if json.starts_with('{') { name == key } else { *value == quoted };
    Ok(json == quoted || children(json)?.iter().any(is_key))
}

fn normalized(json: &str, numbers: Numbers) -> Result<String> {
    Ok(match json.as_bytes().first() {
        Some(b'{') => {
            // Shorter names come first, and a later member replaces an earlier one.
            let mut members = BTreeMap::new();
            for (name, value) in children(json)? {
                let member = format!("{}: {}", Value::from(&*name), normalized(value, numbers)?);
                members.insert((name.len(), name), member);
            }
            format!("{{{}}}", members.into_values().collect::<Vec<_>>().join(", "))
        }
        Some(b'[') => {
            let items = children(json)?.into_iter().map(|(_, item)| normalized(item, numbers));
            format!("[{}]", items.collect::<Result<Vec<_>>>()?.join(", "))
        }
        Some(b'"') => Value::from(string(json)?).to_string(),
        Some(b'-' | b'0'..=b'9') => number(json, numbers)
            .ok_or_else(|| exec_datafusion_err!("an exponent beyond {MAX_EXPONENT} needs json instead of jsonb"))?,
        _ => json.to_owned(),
    })
}

fn number(json: &str, numbers: Numbers) -> Option<String> {
    let plain = without_exponent(json.trim_start_matches('-'), MAX_EXPONENT)?;
    let digits = if let Numbers::Shortest = numbers { plain.trim_end_matches('0') } else { &plain };
    let sign = if json.starts_with('-') && plain.contains(|digit| digit > '0') { "-" } else { "" };
    values::decimal::finite(&format!("{sign}0{}", digits.trim_end_matches('.')))
}
