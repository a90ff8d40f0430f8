//! Plans operators, casts and conditions by the types of their operands.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType::{
    self, Date32, Decimal128, Duration, Float32, Float64, Int32, Int64, Interval, List, Null, Timestamp, Utf8,
};
use datafusion::arrow::datatypes::{Field, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::expr_rewriter::coerce_plan_expr_for_schema;
use datafusion::logical_expr::planner::{
    ExprPlanner, PlannedRelation, PlannerResult, RawBinaryExpr, RelationPlanner, RelationPlannerContext,
    RelationPlanning,
};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable as _, LogicalPlan, Operator, Union, binary_expr, cast, lit,
};
use datafusion::optimizer::AnalyzerRule as _;
use datafusion::optimizer::analyzer::type_coercion::TypeCoercion;
use datafusion::sql::sqlparser::ast::{BinaryOperator, TableFactor};

use super::casts::{INTERVAL, NUMERIC, TIME, TIMESTAMP, convert, strict, timestamptz};
use super::comparisons::By;
use super::json::Json;
use super::kernel::kernel;
use super::syntax::MARKER;
use super::zone::Zone;
use super::{arithmetic, refusals, using};
use crate::text::is_text;

/// The function that makes an instant more precise, which push-down recognizes. DataFusion would remove its own cast
/// from a comparison, and cut the constant on the other side instead.
pub(crate) const TO_MICROSECONDS: &str = "to_microseconds";

/// Plans what `syntax` has marked.
#[derive(Debug)]
pub(crate) struct Planner;

/// What the meaning of an expression depends on.
pub(super) struct Scope<'a> {
    pub(super) schema: &'a DFSchema,
    pub(super) zone: Zone,
}

impl ExprPlanner for Planner {
    fn plan_binary_op(&self, mut raw: RawBinaryExpr, schema: &DFSchema) -> Result<PlannerResult<RawBinaryExpr>> {
        if let Some(planned) = (Scope { schema, zone: Zone::default() }).json_access(&raw)? {
            return Ok(PlannerResult::Planned(planned));
        }
        // DataFusion may simplify these to a constant, also for NULL.
        let repeats_operand = match (&raw.left, &raw.op, &raw.right) {
            (Expr::InList(left), _, Expr::InList(right)) => left.expr == right.expr,
            (left, operator, right) => *operator == BinaryOperator::PGBitwiseXor && left == right,
        };
        if repeats_operand {
            let of = raw.right.get_type(schema)?;
            raw.right = kernel("opaque", vec![raw.right], of, |arrays| Ok(arrays[0].clone()));
        }
        let rule = if let BinaryOperator::Custom(name) = &raw.op { name.strip_prefix(MARKER) } else { None };
        let (Some(rule), Some(zone)) = (rule, constant(&raw.right)) else { return Ok(PlannerResult::Original(raw)) };
        let scope = Scope { schema, zone: Zone::parse(zone)? };
        Ok(PlannerResult::Planned(scope.plan(rule, scope.with_input_columns(raw.left.unalias())?)?))
    }
}

/// Until DataFusion has analysed a union, its columns have the types of its first side. The rules need the final ones.
impl RelationPlanner for Planner {
    fn plan_relation(
        &self,
        mut table: TableFactor,
        context: &mut dyn RelationPlannerContext,
    ) -> Result<RelationPlanning> {
        if let TableFactor::NestedJoin { table_with_joins, alias: None } = &mut table
            && let Some(is_natural) = using::unmark(table_with_joins)
        {
            let plan = using::merge(context.plan(table)?, is_natural)?;
            return Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, None))));
        }
        match table {
            TableFactor::NestedJoin { table_with_joins, alias } if table_with_joins.joins.is_empty() => {
                let plan = with_float_unions(context.plan(table_with_joins.relation)?)?;
                let plan = TypeCoercion::new().analyze(plan, &ConfigOptions::default())?;
                Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))))
            }
            other => Ok(RelationPlanning::Original(Box::new(other))),
        }
    }
}

/// Makes a numeric column of a union a float if it is one on any side. DataFusion would round it to a decimal.
pub(crate) fn with_float_unions(plan: LogicalPlan) -> Result<LogicalPlan> {
    let widen = |node: LogicalPlan| {
        let LogicalPlan::Union(union @ Union { inputs, .. }) = &node else { return Ok(Transformed::no(node)) };
        refusals::check_union(union)?;
        let widened = |(field, index): (&Arc<Field>, usize)| {
            let mut types = inputs.iter().map(|side| side.schema().field(index).data_type());
            match types.find(|of| of.is_floating()).filter(|_| scale(field.data_type()).is_some()) {
                Some(float) => Field::new(index.to_string(), float.clone(), true),
                None => Field::new(index.to_string(), field.data_type().clone(), true),
            }
        };
        let side = |side: &Arc<LogicalPlan>| {
            let fields = side.schema().fields().iter().zip(0..).map(widened).collect();
            let schema = DFSchema::from_unqualified_fields(fields, Default::default())?;
            coerce_plan_expr_for_schema(LogicalPlan::clone(side), &schema).map(Arc::new)
        };
        let sides = inputs.iter().map(side).collect::<Result<Vec<_>>>()?;
        if sides == *inputs {
            return Ok(Transformed::no(node));
        }
        Ok(Transformed::yes(LogicalPlan::Union(Union::try_new_with_loose_types(sides)?)))
    };
    Ok(plan.transform_up_with_subqueries(widen)?.data)
}

impl Scope<'_> {
    fn plan(&self, rule: &str, mut expr: Expr) -> Result<Expr> {
        match &mut expr {
            Expr::Placeholder(_) => return self.cast(expr, &rule.parse()?),
            Expr::Literal(..) => narrow(&mut expr),
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => return self.binary(take(left), *op, take(right)),
            Expr::Cast(written) => return self.written_cast(rule, take(&mut written.expr), written.field.data_type()),
            Expr::Between(range) => {
                self.comparable(By::Order, &mut [&mut range.expr, &mut range.low, &mut range.high])?
            }
            Expr::InList(list) => {
                let mut operands: Vec<_> = list.list.iter_mut().chain([&mut *list.expr]).collect();
                if operands.len() > 2 {
                    self.unify_choices(&mut operands)?;
                }
                self.comparable(By::Equality, &mut operands)?;
                if self.type_of(&list.expr)?.is_floating() {
                    // A long list is searched by the bits, in which -0 is not 0.
                    *list.expr = arithmetic::floats("unsigned_zero", vec![take(&mut list.expr)], |x, _| x + 0.0);
                }
            }
            Expr::Case(case) => {
                if let Some(operand) = &mut case.expr {
                    let compared = case.when_then_expr.iter_mut().map(|(value, _)| value).chain([operand]);
                    self.comparable(By::Equality, &mut compared.map(|value| &mut **value).collect::<Vec<_>>())?;
                }
                let results = case.when_then_expr.iter_mut().map(|(_, result)| result).chain(&mut case.else_expr);
                self.unify_choices(&mut results.map(|result| &mut **result).collect::<Vec<_>>())?;
            }
            Expr::ScalarFunction(call) => {
                if let Some(replacement) = self.function(rule, &mut call.args)? {
                    return Ok(replacement);
                }
            }
            Expr::AggregateFunction(_) | Expr::WindowFunction(_) => return self.aggregate(rule, expr),
            _ => {}
        }
        Ok(expr)
    }

    /// Within an expression of `GROUP BY` or `ORDER BY`, a column of the input hides one of the output.
    pub(super) fn with_input_columns(&self, expr: Expr) -> Result<Expr> {
        let qualify = |expr| {
            if let Expr::Column(column) = &expr
                && column.relation.is_none()
                && let [(None, _), input] | [input, (None, _)] =
                    self.schema.qualified_fields_with_unqualified_name(&column.name)[..]
            {
                return Ok(Transformed::yes(Expr::from(input)));
            }
            Ok(Transformed::no(expr))
        };
        Ok(expr.transform(qualify)?.data)
    }

    pub(super) fn type_of(&self, expr: &Expr) -> Result<DataType> {
        expr.get_type(self.schema)
    }

    /// A parameter without a type gets the type `to`.
    pub(super) fn cast(&self, mut expr: Expr, to: &DataType) -> Result<Expr> {
        match &mut expr {
            Expr::Placeholder(parameter) if parameter.field.is_none() => {
                let to = if Json::of(to).is_some() { &Utf8 } else { to };
                parameter.field = Some(Arc::new(Field::new("", to.clone(), true)));
            }
            Expr::Literal(value, _) => {
                *value = ScalarValue::try_from_array(&convert(&value.to_array()?, to, &self.zone)?, 0)?;
            }
            _ => {}
        }
        Ok(match (&self.type_of(&expr)?, to) {
            (from, to) if from == to || is_text(from) && is_text(to) => expr,
            (Timestamp(TimeUnit::Millisecond, Some(_)), to) if *to == timestamptz() => {
                kernel(TO_MICROSECONDS, vec![expr], timestamptz(), |arrays| strict(&arrays[0], &timestamptz()))
            }
            // The JSON functions recognize only DataFusion's own cast.
            (DataType::Union(..), _) if Json::of(to).is_none() => cast(expr, to.clone()),
            _ => {
                let (target, zone) = (to.clone(), self.zone.clone());
                let name = format!("cast[{to}, {}]", zone.name());
                kernel(name, vec![expr], to.clone(), move |arrays| convert(&arrays[0], &target, &zone))
            }
        })
    }

    fn written_cast(&self, rule: &str, expr: Expr, to: &DataType) -> Result<Expr> {
        let from = self.type_of(&expr)?;
        let to = match to {
            Decimal128(..) if rule == "numeric" => match constant(&expr).map(str::trim) {
                Some(text) => Decimal128(38, text.split_once('.').map_or(0, |(_, places)| places.len().min(38) as i8)),
                None if from.is_integer() => Decimal128(20, 0),
                None if from.is_decimal() => from,
                None => NUMERIC,
            },
            // PostgreSQL has no casts between numbers and times, so they keep DataFusion's meaning.
            to if from.is_numeric() && to.is_temporal() || from.is_temporal() && to.is_numeric() => {
                return Ok(cast(expr, to.clone()));
            }
            Timestamp(_, zone) => Timestamp(TimeUnit::Microsecond, zone.clone()),
            DataType::Time64(_) => TIME,
            to if to.is_string() => Utf8,
            to => to.clone(),
        };
        self.cast(expr, &to)
    }

    /// Returns the type to which PostgreSQL converts all operands. Quoted constants and parameters follow the others.
    fn common_type(&self, operands: &mut [&mut Expr]) -> Result<Option<DataType>> {
        let mut common = Null;
        for operand in operands.iter_mut().filter(|operand| constant(operand).is_none()) {
            narrow(operand);
            common = match (common, self.type_of(operand)?) {
                (Null, one) | (one, Null) => one,
                (a, b) if a == b => a,
                (Float32 | Float64, other) | (other, Float32 | Float64) if other.is_numeric() => Float64,
                (Timestamp(_, Some(_)), Timestamp(..) | Date32) | (Timestamp(..) | Date32, Timestamp(_, Some(_))) => {
                    timestamptz()
                }
                (Timestamp(..) | Date32, Timestamp(..) | Date32) => TIMESTAMP,
                (Interval(_) | Duration(_), Interval(_) | Duration(_)) => INTERVAL,
                (a, b) => match comparison_coercion(&a, &b)
                    .filter(|_| a.is_numeric() && b.is_numeric() || matches!((&a, &b), (List(_), List(_))))
                {
                    Some(wider) => wider,
                    None => return Ok(None),
                },
            };
        }
        Ok(match common {
            Null => None,
            Timestamp(_, zone) => Some(zone.map_or(TIMESTAMP, |_| timestamptz())),
            other => Some(other),
        })
    }

    /// Gives a common type to values of which one is chosen. Here, exact numbers do not widen `real`.
    pub(super) fn unify_choices(&self, values: &mut [&mut Expr]) -> Result<()> {
        let has = |of: DataType| values.iter().any(|value| self.type_of(value).is_ok_and(|own| own == of));
        if has(Float32) && !has(Float64) {
            for value in values.iter_mut().filter(|value| self.type_of(value).is_ok_and(|of| of.is_numeric())) {
                **value = self.cast(take(value), &Float32)?;
            }
        }
        self.unify(values)
    }

    /// Gives all operands their common type.
    pub(super) fn unify(&self, operands: &mut [&mut Expr]) -> Result<()> {
        let is_untyped = |operand: &Expr| {
            constant(operand).is_none()
                && self.type_of(operand).is_ok_and(|of| is_text(&of) || matches!(of, DataType::Union(..)))
        };
        if operands.iter().any(|operand| is_untyped(operand)) {
            // Only DataFusion mixes text and JSON with numbers. It would round them to the scale of a decimal.
            for operand in operands {
                if matches!(operand, Expr::Literal(..) | Expr::Placeholder(_)) && self.type_of(operand)?.is_decimal() {
                    **operand = self.cast(take(operand), &Float64)?;
                }
            }
            return Ok(());
        }
        let Some(common) = self.common_type(operands)? else { return Ok(()) };
        for operand in operands {
            let expr = take(operand);
            **operand = match &common {
                Decimal128(..) if constant(&expr).is_some() => self.written_cast("numeric", expr, &common)?,
                _ if common.is_integer() && self.type_of(&expr)?.is_integer() => expr.cast_to(&common, self.schema)?,
                _ => self.cast(expr, &common)?,
            };
        }
        Ok(())
    }

    pub(super) fn binary(&self, mut left: Expr, operator: Operator, mut right: Expr) -> Result<Expr> {
        if operator.is_numerical_operators() {
            let types = [self.type_of(&left)?, self.type_of(&right)?];
            return match types.iter().any(DataType::is_temporal) {
                true => self.times(left, operator, right, types),
                false => self.numbers(left, operator, right, types),
            };
        }
        if matches!(operator, Operator::BitwiseShiftLeft | Operator::BitwiseShiftRight) {
            narrow(&mut left);
            if let of @ (Int32 | Int64) = self.type_of(&left)? {
                right = self.cast(right, &of)?;
            }
        } else if operator == Operator::StringConcat {
            let types = [self.type_of(&left)?, self.type_of(&right)?];
            if types.iter().any(|of| Json::of(of) == Some(Json::Binary)) {
                return not_impl_err!("|| is not supported for jsonb: to join texts, use ->> or a cast to text");
            }
            if types.iter().any(DataType::is_binary) {
                self.unify(&mut [&mut left, &mut right])?;
            }
            for operand in [&mut left, &mut right] {
                let of = self.type_of(operand)?;
                if !of.is_binary() && !matches!(of, List(_)) {
                    *operand = self.cast(take(operand), &Utf8)?;
                }
            }
        } else {
            self.comparable(By::operator(operator), &mut [&mut left, &mut right])?;
        }
        Ok(binary_expr(left, operator, right))
    }

    fn numbers(&self, mut left: Expr, operator: Operator, mut right: Expr, types: [DataType; 2]) -> Result<Expr> {
        use Operator::{Divide, Minus, Multiply, Plus};
        // Decimals keep their own scales, from which that of the result follows.
        if !(types.iter().any(DataType::is_decimal) && types.iter().all(|of| scale(of).is_some())) {
            self.unify(&mut [&mut left, &mut right])?;
        }
        let (a, b) = (self.type_of(&left)?, self.type_of(&right)?);
        Ok(match (operator, scale(&a).zip(scale(&b))) {
            (Plus | Minus | Multiply, _) if a.is_integer() && a == b => {
                arithmetic::integers(operator, vec![left, right], a)
            }
            (Plus | Minus | Multiply | Divide, _) if a.is_floating() && a == b => {
                let (name, compute): (_, fn(f64, f64) -> f64) = match operator {
                    Plus => ("add", |a, b| a + b),
                    Minus => ("subtract", |a, b| a - b),
                    Multiply => ("multiply", |a, b| a * b),
                    _ => ("divide", |a, b| a / b),
                };
                self.cast(arithmetic::floats(name, vec![left, right], compute), &a)?
            }
            (Multiply | Divide, Some(scales)) if a.is_decimal() || b.is_decimal() => {
                arithmetic::decimals(operator, vec![left, right], scales.into())
            }
            _ => binary_expr(left, operator, right),
        })
    }

    fn times(&self, mut left: Expr, operator: Operator, mut right: Expr, [a, b]: [DataType; 2]) -> Result<Expr> {
        use Operator::{Divide, Minus, Multiply, Plus};
        Ok(match (&a, operator, &b) {
            (Interval(_) | Duration(_), Multiply | Divide, factor) if !factor.is_temporal() => {
                arithmetic::scaled_interval(operator, self.cast(left, &INTERVAL)?, self.cast(right, &Float64)?)
            }
            (_, Multiply, Interval(_) | Duration(_)) if !a.is_temporal() => {
                self.times(right, operator, left, [b, a])?
            }
            (Duration(_), Plus | Minus, Duration(_) | Utf8) => {
                binary_expr(self.cast(left, &INTERVAL)?, operator, self.cast(right, &INTERVAL)?)
            }
            (Interval(_) | Duration(_), Plus, Timestamp(..) | Date32) => self.times(right, operator, left, [b, a])?,
            (Timestamp(..) | Date32, Plus | Minus, Interval(_) | Duration(_)) | (Timestamp(..), Plus, Utf8 | Null) => {
                let interval = self.cast(right, &INTERVAL)?;
                match a {
                    Timestamp(_, Some(_)) => self.in_zone(left, |time| binary_expr(time, operator, interval))?,
                    _ => binary_expr(self.cast(left, &TIMESTAMP)?, operator, interval),
                }
            }
            _ => {
                self.unify(&mut [&mut left, &mut right])?;
                let result = binary_expr(left, operator, right);
                if self.type_of(&result)? == Int64 { cast(result, Int32) } else { result }
            }
        })
    }

    /// Computes an instant from another by the calendar of the zone.
    pub(super) fn in_zone(&self, time: Expr, compute: impl FnOnce(Expr) -> Expr) -> Result<Expr> {
        let time = self.cast(time, &timestamptz())?;
        if self.zone.is_utc() {
            return Ok(compute(time));
        }
        self.cast(compute(cast(time, Timestamp(TimeUnit::Microsecond, Some(self.zone.name().into())))), &timestamptz())
    }
}

pub(super) fn take(expr: &mut Expr) -> Expr {
    std::mem::take(expr)
}

/// Returns the text of a quoted constant.
pub(super) fn constant(expr: &Expr) -> Option<&str> {
    expr.as_literal()?.try_as_str()?
}

/// A whole number is an `integer` if it fits.
pub(super) fn narrow(expr: &mut Expr) {
    if let Expr::Literal(ScalarValue::Int64(Some(number)), _) = expr
        && let Ok(number) = i32::try_from(*number)
    {
        *expr = lit(number);
    }
}

/// Returns the decimal places of an exact number.
pub(super) fn scale(of: &DataType) -> Option<i8> {
    match of {
        Decimal128(_, scale) => Some(*scale.max(&0)),
        other => other.is_integer().then_some(0),
    }
}
