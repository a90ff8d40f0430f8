//! Plans operators, casts and conditions by the types of their operands.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType::{
    self, Date32, Decimal128, Duration, Float32, Float64, Int32, Int64, Interval, List, Null, Timestamp, Utf8,
};
use datafusion::arrow::datatypes::{Field, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result, ScalarValue, not_impl_err};
use datafusion::logical_expr::expr::{InSubquery, SetComparison};
use datafusion::logical_expr::planner::{
    ExprPlanner, PlannedRelation, PlannerResult, RawBinaryExpr, RelationPlanner, RelationPlannerContext,
    RelationPlanning,
};
use datafusion::logical_expr::type_coercion::binary::comparison_coercion;
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable as _, LogicalPlan, Operator, Projection, Union, binary_expr, cast, lit,
};
use datafusion::optimizer::AnalyzerRule as _;
use datafusion::optimizer::analyzer::type_coercion::TypeCoercion;
use datafusion::sql::sqlparser::ast::{BinaryOperator, TableFactor};

use super::casts::{INTERVAL, TIME, TIMESTAMP, convert, strict, timestamptz};
use super::comparisons::{By, with_comparison_keys};
use super::json::Json;
use super::kernel::kernel;
use super::numeric::{self, is_exact, is_number, is_numeric, numeric_type, with_own_scales};
use super::syntax::{FOREIGN, MARKER};
use super::zone::Zone;
use super::{arithmetic, refusals, using};
use crate::text::is_text;

/// The function that makes an instant more precise, which push-down recognizes. DataFusion would remove its own cast
/// from a comparison, and cut the constant on the other side instead.
pub(crate) const TO_MICROSECONDS: &str = "to_microseconds";

/// With more places, a product would soon exceed the 38 digits of a decimal.
const MAX_PRODUCT_SCALE: i8 = 12;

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
        Ok(PlannerResult::Planned(
            scope.plan(rule, scope.with_input_columns(with_final_subqueries(raw.left.unalias())?)?)?,
        ))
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
                let plan = with_comparison_keys(with_number_unions(context.plan(table_with_joins.relation)?)?)?;
                let plan = TypeCoercion::new().analyze(plan, &ConfigOptions::default())?;
                Ok(RelationPlanning::Planned(Box::new(PlannedRelation::new(plan, alias))))
            }
            other => Ok(RelationPlanning::Original(Box::new(other))),
        }
    }
}

/// Makes a column of a union a float if it is one on any side, and `numeric` if its scales differ. DataFusion would choose
/// one decimal type.
pub(crate) fn with_number_unions(plan: LogicalPlan) -> Result<LogicalPlan> {
    let widen = |node: LogicalPlan| {
        let LogicalPlan::Union(union @ Union { inputs, .. }) = &node else { return Ok(Transformed::no(node)) };
        refusals::check_union(union)?;
        let common = |index: usize| {
            let types: Vec<_> = inputs.iter().map(|side| side.schema().field(index).data_type().clone()).collect();
            let float = [Float64, Float32].into_iter().find(|float| types.contains(float));
            float.or_else(|| with_own_scales(&types))
        };
        let side = |side: &Arc<LogicalPlan>| {
            let scope = Scope { schema: side.schema(), zone: Zone::default() };
            let mut columns = Vec::new();
            for (index, (table, field)) in side.schema().iter().enumerate() {
                let (column, of) = (Expr::from((table, field)), field.data_type());
                columns.push(
                    match common(index).filter(|common| common != of && (is_exact(of) || !common.is_floating())) {
                        Some(common) => scope.cast(column, &common)?.alias_qualified(table.cloned(), field.name()),
                        None => column,
                    },
                );
            }
            if columns.iter().all(|column| matches!(column, Expr::Column(_))) {
                return Ok(side.clone());
            }
            Ok(Arc::new(LogicalPlan::Projection(Projection::try_new(columns, side.clone())?)))
        };
        let sides = inputs.iter().map(side).collect::<Result<Vec<_>>>()?;
        if sides == *inputs {
            return Ok(Transformed::no(node));
        }
        Ok(Transformed::yes(LogicalPlan::Union(Union::try_new_with_loose_types(sides)?)))
    };
    Ok(plan.transform_up_with_subqueries(widen)?.data)
}

/// The type of a scalar subquery can depend on a union within it.
fn with_final_subqueries(expr: Expr) -> Result<Expr> {
    let settle = |mut part: Expr| {
        if let Expr::ScalarSubquery(query) = &mut part
            && query.subquery.exists(|node| Ok(matches!(node, LogicalPlan::Union(_))))?
        {
            query.subquery = Arc::new(with_number_unions(LogicalPlan::clone(&query.subquery))?);
        }
        Ok(Transformed::yes(part))
    };
    Ok(expr.transform(settle)?.data)
}

impl Scope<'_> {
    fn plan(&self, rule: &str, mut expr: Expr) -> Result<Expr> {
        match &mut expr {
            _ if rule == FOREIGN => {
                for argument in arguments(&mut expr).into_iter().flatten() {
                    if let Some(of) = self.type_of(argument).ok().filter(numeric::has_numeric) {
                        *argument = self.cast(take(argument), &numeric::replaced(&of, &Float64))?;
                    }
                }
            }
            Expr::Placeholder(_) if rule == "numeric" => return self.cast(expr, &numeric_type()),
            Expr::Placeholder(_) if rule == "numeric[]" => {
                return self.cast(expr, &DataType::new_list(numeric_type(), true));
            }
            Expr::Placeholder(_) => return self.cast(expr, &rule.parse()?),
            Expr::InSubquery(InSubquery { expr, subquery, .. })
            | Expr::SetComparison(SetComparison { expr, subquery, .. }) => self.comparable_with_rows(expr, subquery)?,
            Expr::Literal(..) => narrow(&mut expr),
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => return self.binary(take(left), *op, take(right)),
            Expr::Cast(written) => return self.written_cast(rule, take(&mut written.expr), written.field.data_type()),
            // PostgreSQL has no TRY_CAST, so it keeps DataFusion's meaning, which cuts off a fraction.
            Expr::TryCast(tried) if is_numeric(&self.type_of(&tried.expr)?) => {
                let (mut value, to) = (take(&mut tried.expr), tried.field.data_type());
                if to.is_integer() {
                    value = self.function("trunc", std::slice::from_mut(&mut value))?.unwrap_or(value);
                }
                *tried.expr = self.cast(value, if to.is_numeric() || to.is_string() { &Utf8 } else { &Float64 })?;
            }
            Expr::Between(range) => {
                self.comparable(By::Order, &mut [&mut range.expr, &mut range.low, &mut range.high])?
            }
            Expr::InList(list) => {
                let mut operands: Vec<_> = list.list.iter_mut().chain([&mut *list.expr]).collect();
                if operands.len() > 2 {
                    self.unify_with_reals(&mut operands)?;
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
            Decimal128(..) if rule == "numeric" => numeric_type(),
            List(_) if rule == "numeric" => DataType::new_list(numeric_type(), true),
            to if is_numeric(&from) && to.is_temporal() => return Ok(cast(self.cast(expr, &Float64)?, to.clone())),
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
                (Float32 | Float64, other) | (other, Float32 | Float64) if is_number(&other) => Float64,
                (a, b) if is_exact(&a) && is_exact(&b) && (is_numeric(&a) || is_numeric(&b)) => numeric_type(),
                (List(items), List(_)) | (List(_), List(items)) if is_numeric(items.data_type()) => List(items),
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
            Decimal128(..) if operands.iter().any(|operand| constant(operand).is_some()) => Some(numeric_type()),
            Timestamp(_, zone) => Some(zone.map_or(TIMESTAMP, |_| timestamptz())),
            other => Some(other),
        })
    }

    /// Gives a common type to values of which one is chosen. Each keeps its decimal places.
    pub(super) fn unify_choices(&self, values: &mut [&mut Expr]) -> Result<()> {
        let typed = values.iter().filter(|value| constant(value).is_none());
        let mut types = typed.map(|value| self.type_of(value)).collect::<Result<Vec<_>>>()?;
        if types.len() < values.len() && types.iter().any(DataType::is_decimal) {
            types.push(numeric_type());
        }
        if let Some(common) = with_own_scales(&types) {
            for value in values.iter_mut() {
                **value = self.cast(take(value), &common)?;
            }
        }
        self.unify_with_reals(values)
    }

    /// Here, exact numbers do not widen `real`.
    fn unify_with_reals(&self, values: &mut [&mut Expr]) -> Result<()> {
        let has = |of: DataType| values.iter().any(|value| self.type_of(value).is_ok_and(|own| own == of));
        if has(Float32) && !has(Float64) {
            for value in values.iter_mut().filter(|value| self.type_of(value).is_ok_and(|of| is_number(&of))) {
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
                let of = self.type_of(operand)?;
                if is_numeric(&of) || matches!(operand, Expr::Literal(..)) && of.is_decimal() {
                    **operand = self.cast(take(operand), &Float64)?;
                }
            }
            return Ok(());
        }
        let Some(common) = self.common_type(operands)? else { return Ok(()) };
        for operand in operands {
            let expr = take(operand);
            **operand = match &common {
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
        if types.iter().all(DataType::is_integer) || !types.iter().all(is_exact) {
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
            _ if !is_exact(&a) || !is_exact(&b) || a.is_integer() && b.is_integer() => {
                binary_expr(left, operator, right)
            }
            (Multiply, Some((a, b))) if a + b <= MAX_PRODUCT_SCALE => {
                arithmetic::decimal_product(vec![left, right], [a, b])
            }
            (Multiply | Divide, _) | (_, None) => numeric::arithmetic(left, operator, right),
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
                    Timestamp(_, Some(_)) if self.zone.is_utc() => {
                        binary_expr(self.cast(left, &timestamptz())?, operator, interval)
                    }
                    Timestamp(_, Some(_)) => arithmetic::shifted(left, operator, interval, self.zone.clone()),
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
}

pub(super) fn take(expr: &mut Expr) -> Expr {
    std::mem::take(expr)
}

pub(super) fn arguments(call: &mut Expr) -> Option<&mut Vec<Expr>> {
    match call {
        Expr::ScalarFunction(call) => Some(&mut call.args),
        Expr::AggregateFunction(call) => Some(&mut call.params.args),
        Expr::WindowFunction(call) => Some(&mut call.params.args),
        _ => None,
    }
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
