//! Plans the aggregates and window functions that have another meaning in DataFusion.

use std::sync::Arc;

use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::DataType::{self, Decimal128, Duration, Float64, Int64, Interval};
use datafusion::common::{Result, ScalarValue, plan_err};
use datafusion::functions::expr_fn as built_in;
use datafusion::functions_aggregate::array_agg::array_agg_udaf;
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::functions_aggregate::first_last::first_value_udaf;
use datafusion::functions_aggregate::min_max::max_udaf;
use datafusion::functions_aggregate::regr::regr_slope_udaf;
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::{AggregateUDF, Expr, Operator, cast, lit, when};

use super::casts::INTERVAL;
use super::comparisons::By;
use super::numeric::{self, Total, is_exact, is_number, is_numeric, numeric_type};
use super::operators::{Scope, arguments, narrow, take};
use super::{float_aggregates, intervals};
use crate::text::is_text;

impl Scope<'_> {
    pub(super) fn aggregate(&self, name: &str, mut call: Expr) -> Result<Expr> {
        let is_of_pairs = ["corr", "covar_", "regr_"].iter().any(|start| name.starts_with(start));
        let mut floats = Vec::new();
        for value in arguments(&mut call).into_iter().flatten() {
            if is_of_pairs {
                *value = self.cast(take(value), &Float64)?;
            }
            if is_of_pairs || Total::named(name).is_some() && self.type_of(value)? == Float64 {
                floats.push(value.clone());
            }
        }
        if floats.is_empty() {
            return self.unchecked_aggregate(name, call);
        }
        let mut max = with_function(call.clone(), max_udaf());
        if let Some(distinct) = distinct(&mut max) {
            *distinct = false;
        }
        Ok(float_aggregates::checked(self.unchecked_aggregate(name, call)?, floats, |size| with_argument(max, size)))
    }

    /// Sums of `bigint` and statistics of exact numbers are `numeric`, and ranks are signed.
    fn unchecked_aggregate(&self, name: &str, mut call: Expr) -> Result<Expr> {
        let is_distinct = distinct(&mut call).is_some_and(|distinct| *distinct);
        let moves = matches!(&call, Expr::WindowFunction(window)
            if !window.params.window_frame.is_ever_expanding() && !is_distinct);
        let Some(arguments) = arguments(&mut call) else { return Ok(call) };
        match (name, &mut arguments[..]) {
            (_, [value])
                if let Some(total) = Total::named(name)
                    && needs_numeric(name, &self.type_of(value)?) =>
            {
                let text = self.cast(value.clone(), &DataType::Utf8)?;
                if let Expr::AggregateFunction(aggregate) = &mut call {
                    aggregate.params.order_by.clear();
                }
                return Ok(match is_distinct {
                    true => total.of_distinct(with_argument(with_function(call, array_agg_udaf()), text)),
                    false => with_function(call, Arc::new(total.into())),
                });
            }
            ("min" | "max", [value]) if is_numeric(&self.type_of(value)?) => {
                return Ok(numeric::extreme(take(value), |rank| with_argument(call, rank)));
            }
            (_, [value])
                if moves
                    && (self.type_of(value)?.is_floating() || !["sum", "avg"].contains(&name))
                    && let Some(function) = float_aggregates::moving(name) =>
            {
                let of = if name == "sum" { self.type_of(value)? } else { Float64 };
                *value = self.cast(take(value), &Float64)?;
                return self.cast(with_function(call, function), &of);
            }
            ("sum" | "avg", [value]) => {
                narrow(value);
                let of = self.type_of(value)?;
                if let Interval(_) | Duration(_) = of {
                    let value = self.cast(value.clone(), &INTERVAL)?;
                    if is_distinct {
                        return plan_err!("{name}(DISTINCT …) is not supported for intervals: use a subquery");
                    }
                    let sum = |part| with_argument(with_function(call.clone(), sum_udaf()), part);
                    if name == "sum" {
                        return Ok(intervals::divided_sum(&value, sum, lit(1_i64)));
                    }
                    return Ok(intervals::divided_sum(&value, sum, with_function(call.clone(), count_udaf())));
                }
                if name == "sum" && of == DataType::Float32 {
                    return self.cast(call, &of);
                }
                if of == Int64 {
                    *value = self.cast(take(value), &Decimal128(19, 0))?;
                }
                if let Decimal128(29.., scale) = of {
                    // DataFusion's sum wraps around.
                    *value = cast(take(value), DataType::Decimal256(38, scale));
                }
                if is_exact(&of) {
                    let mut sum = with_function(call.clone(), sum_udaf());
                    if let Decimal128(29.., scale) = of {
                        sum = self.cast(sum, &Decimal128(38, scale))?;
                    }
                    let count = with_function(call, count_udaf());
                    return Ok(if name == "sum" { sum } else { numeric::arithmetic(sum, Operator::Divide, count) });
                }
            }
            ("min" | "max", [value]) if self.needs_key(By::Order, value) => {
                let order = value.clone().sort(name == "min", false);
                if let Expr::AggregateFunction(aggregate) = &mut call {
                    aggregate.func = first_value_udaf();
                    (aggregate.params.order_by, aggregate.params.distinct) = (vec![order], false);
                }
            }
            ("array_agg", [value]) if is_distinct && is_numeric(&self.type_of(value)?) => {
                *value = self.cast(take(value), &DataType::Utf8)?;
                let key = if let Expr::AggregateFunction(call) = &mut call { call.params.order_by.pop() } else { None };
                let order =
                    key.map_or(SortOptions::new(false, false), |key| SortOptions::new(!key.asc, key.nulls_first));
                return self.cast(numeric::distinct_items(call, order), &DataType::new_list(numeric_type(), true));
            }
            // PostgreSQL finds the distinct values by sorting them.
            ("array_agg" | "string_agg", [value, ..])
                if self.type_of(value).is_ok_and(|of| name == "array_agg" || is_text(&of)) =>
            {
                let ascending = value.clone().sort(true, false);
                if let Expr::AggregateFunction(aggregate) = &mut call
                    && aggregate.params.distinct
                    && aggregate.params.order_by.is_empty()
                {
                    aggregate.params.order_by.push(ascending);
                }
            }
            ("lag" | "lead", [_, Expr::Literal(offset, _), ..]) if offset.is_null() => {
                return plan_err!("the offset of {name} must not be NULL");
            }
            ("nth_value", [_, Expr::Literal(ScalarValue::Int64(Some(..=0)), _)]) => {
                return plan_err!("the position of nth_value must be greater than zero");
            }
            ("lag" | "lead", [value, _, default]) => self.unify_choices(&mut [value, default])?,
            ("min" | "max", [value]) if let Ok(of @ (DataType::Float32 | Float64)) = self.type_of(value) => {
                let value = self.cast(take(value), &Float64)?;
                return self.cast(float_aggregates::extreme(value, |rank| with_argument(call, rank)), &of);
            }
            ("percentile_cont", [value, fraction]) if is_number(&self.type_of(value)?) => {
                let (value, fraction) = (self.cast(take(value), &Float64)?, self.cast(take(fraction), &Float64)?);
                let order =
                    if let Expr::AggregateFunction(call) = &mut call { call.params.order_by.pop() } else { None };
                let values = with_argument(with_function(call, array_agg_udaf()), value);
                return Ok(float_aggregates::percentile(values, fraction, order.is_none_or(|key| key.asc)));
            }
            // A horizontal line fits perfectly.
            ("regr_r2", _) => {
                let has_line = with_function(call.clone(), regr_slope_udaf()).is_not_null();
                return Ok(built_in::coalesce(vec![call, when(has_line, lit(1.0)).end()?]));
            }
            ("row_number" | "rank" | "dense_rank" | "ntile", _) => return Ok(cast(call, Int64)),
            _ => {}
        }
        Ok(call)
    }
}

/// DataFusion's own sum is faster, and is enough for numbers with one scale.
fn needs_numeric(name: &str, of: &DataType) -> bool {
    if ["sum", "avg"].contains(&name) { is_numeric(of) } else { is_exact(of) }
}

fn distinct(call: &mut Expr) -> Option<&mut bool> {
    match call {
        Expr::AggregateFunction(aggregate) => Some(&mut aggregate.params.distinct),
        Expr::WindowFunction(window) => Some(&mut window.params.distinct),
        _ => None,
    }
}

fn with_function(mut call: Expr, function: Arc<AggregateUDF>) -> Expr {
    match &mut call {
        Expr::AggregateFunction(aggregate) => aggregate.func = function,
        Expr::WindowFunction(window) => window.fun = function.into(),
        _ => {}
    }
    call
}

fn with_argument(mut call: Expr, argument: Expr) -> Expr {
    if let Some(arguments) = arguments(&mut call) {
        *arguments = vec![argument];
    }
    call
}
