//! Plans the functions and operators of arrays.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, ListArray};
use datafusion::arrow::datatypes::DataType::{self, Date32, Int32, Int64, List, Timestamp, Utf8};
use datafusion::arrow::datatypes::{Field, TimeUnit};
use datafusion::common::{Result, ScalarValue};
use datafusion::functions::expr_fn as built_in;
use datafusion::functions_nested::expr_fn as arrays;
use datafusion::logical_expr::Operator::StringConcat;
use datafusion::logical_expr::{Expr, cast, lit, when};

use super::casts::{INTERVAL, timestamptz};
use super::kernel::kernel;
use super::operators::{Scope, constant, take};
use super::output::to_text;
use crate::text::is_text;

impl Scope<'_> {
    pub(super) fn array_function(
        &self,
        name: &str,
        arguments: &mut [Expr],
        types: &[DataType],
    ) -> Result<Option<Expr>> {
        let to = |argument: &mut Expr, to: &DataType| self.cast(take(argument), to);
        Ok(Some(match (name, &mut *arguments) {
            ("||", [array, more]) if constant(more).is_some_and(|text| text.starts_with('{')) => {
                arrays::array_concat(vec![take(array), to(more, &types[0])?])
            }
            ("||", [array, Expr::Literal(ScalarValue::Null, _)] | [Expr::Literal(ScalarValue::Null, _), array]) => {
                take(array)
            }
            ("series_bound", [bound]) => match &types[0] {
                Timestamp(_, None) => cast(take(bound), Timestamp(TimeUnit::Nanosecond, None)),
                Timestamp(..) | Date32 => {
                    cast(to(bound, &timestamptz())?, Timestamp(TimeUnit::Nanosecond, Some(self.zone.name().into())))
                }
                Utf8 => to(bound, &INTERVAL)?,
                Int32 => cast(take(bound), Int64),
                _ => take(bound),
            },
            ("array_of", [array, _]) if matches!(array, Expr::Literal(..) | Expr::Placeholder(_)) => {
                let item = if types[1].is_null() || is_text(&types[1]) { Utf8 } else { types[1].clone() };
                if let List(_) = types[0] { take(array) } else { to(array, &DataType::new_list(item, true))? }
            }
            ("array_of", [array, _]) => take(array),
            // DataFusion counts a negative index from the end.
            ("subscript", [_, index]) if matches!(types[0], List(_)) && types[1].is_integer() => {
                *index = built_in::greatest(vec![take(index), lit(0_i64)]);
                return Ok(None);
            }
            ("subscript", [array, first, last, _]) if matches!(types[0], List(_)) => {
                *array = when(first.clone().is_not_null().and(last.clone().is_not_null()), take(array)).end()?;
                *first = built_in::greatest(vec![take(first), lit(1_i64)]);
                *last = built_in::greatest(vec![take(last), lit(0_i64)]);
                return Ok(None);
            }
            ("array_length", all @ [_, _]) => {
                let length = datafusion::functions_nested::length::array_length_udf().call(all.to_vec());
                built_in::nullif(cast(length, Int32), lit(0))
            }
            // NULL is equal to no element.
            ("&&" | "@>", [array, other]) => {
                self.unify(&mut [&mut *array, &mut *other])?;
                let test = if name == "&&" { arrays::array_has_any } else { arrays::array_has_all };
                let are_known = array.clone().is_not_null().and(other.clone().is_not_null());
                when(are_known, test(arrays::array_compact(take(array)), take(other))).end()?
            }
            ("array_remove", [array, item]) => match item.as_literal().map(ScalarValue::is_null) {
                Some(true) => arrays::array_compact(take(array)),
                Some(false) => arrays::array_remove_all(take(array), take(item)),
                None => when(item.clone().is_null(), arrays::array_compact(array.clone()))
                    .otherwise(arrays::array_remove_all(take(array), take(item)))?,
            },
            ("array_to_string", [array, ..]) if is_flat(&types[0]) => {
                let zone = self.zone.clone();
                *array = kernel("printed_items", vec![take(array)], DataType::new_list(Utf8, true), move |arrays| {
                    let (_, offsets, items, nulls) = arrays[0].as_list::<i32>().clone().into_parts();
                    let field = Arc::new(Field::new_list_field(Utf8, true));
                    Ok(Arc::new(ListArray::try_new(field, offsets, Arc::new(to_text(&items, &zone)?), nulls)?))
                });
                return Ok(None);
            }
            ("array_dims", [array]) => {
                let lengths = arrays::array_to_string(arrays::array_dims(take(array)), lit("][1:"));
                self.binary(self.binary(lit("[1:"), StringConcat, lengths)?, StringConcat, lit("]"))?
            }
            ("array_ndims", [array]) => cast(arrays::cardinality(arrays::array_dims(take(array))), Int32),
            ("cardinality", [array]) => cast(arrays::cardinality(take(array)), Int32),
            ("array_position", [array, item]) => {
                cast(arrays::array_position(take(array), take(item), lit(1_i64)), Int32)
            }
            _ => return self.time_function(name, arguments, types),
        }))
    }
}

pub(super) fn is_flat(of: &DataType) -> bool {
    matches!(of, List(items) if !items.data_type().is_nested())
}
