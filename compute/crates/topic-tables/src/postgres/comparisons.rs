//! Sorts, groups and joins by a key where Arrow would compare the values themselves in another way.
//!
//! An interval counts by its length, and `numeric` and `jsonb` by the values of their numbers. In an array or a row,
//! NULL is greater than any other element.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, BinaryArray, BooleanArray};
use datafusion::arrow::compute::{SortOptions, interleave};
use datafusion::arrow::datatypes::DataType::{self, Binary, Interval, List, Struct, Utf8};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, not_impl_err};
use datafusion::functions_aggregate::expr_fn::first_value;
use datafusion::logical_expr::expr::{InSubquery, SetComparison};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Aggregate, Distinct, Expr, Filter, GroupingSet, LogicalPlan, Operator, Projection, Subquery, WindowFrameBound,
    WindowFrameUnits,
};
use parking_lot::Mutex;

use super::casts::{DURATION, convert};
use super::json::{self, Json};
use super::kernel::kernel;
use super::names::SEPARATOR;
use super::numeric::{self, has_numeric, is_numeric, numeric_type};
use super::operators::{Scope, take, with_number_unions};
use super::zone::Zone;

/// What a comparison asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Equality,
    Order,
}

impl By {
    pub(super) fn operator(operator: Operator) -> By {
        use Operator::{Gt, GtEq, Lt, LtEq};
        if matches!(operator, Lt | LtEq | Gt | GtEq) { By::Order } else { By::Equality }
    }

    pub(super) fn needs_key(self, of: &DataType) -> bool {
        match of {
            Interval(_) => true,
            _ if is_numeric(of) => true,
            List(_) | Struct(_) if self == By::Order || Json::of(of).is_some() => true,
            List(items) => self.needs_key(items.data_type()),
            Struct(fields) => fields.iter().any(|field| self.needs_key(field.data_type())),
            _ => false,
        }
    }
}

pub(crate) fn with_comparison_keys(plan: LogicalPlan) -> Result<LogicalPlan> {
    Ok(plan.transform_up_with_subqueries(|node| with_keys(node).map(Transformed::yes))?.data)
}

fn with_keys(mut node: LogicalPlan) -> Result<LogicalPlan> {
    let (schema, names) = (merge_schema(&node.inputs()), NamePreserver::new(&node));
    let scope = Scope { schema: &schema, zone: Zone::default() };
    let correct = |expr: Expr| {
        let name = names.save(&expr);
        let expr = expr.transform_up(|mut part| scope.use_keys_in(&mut part).map(|()| Transformed::yes(part)))?;
        Ok(expr.update_data(|expr| name.restore(expr)))
    };
    node = node.map_expressions(correct)?.data;
    match &mut node {
        LogicalPlan::Sort(sort) => scope.use_keys(By::Order, sort.expr.iter_mut().map(|key| &mut key.expr))?,
        LogicalPlan::Join(join) => {
            for (left, right) in &mut join.on {
                let [of_left, of_right] =
                    [&join.left, &join.right].map(|side| Scope { schema: side.schema(), zone: Zone::default() });
                let common = common_number([of_left.type_of(left)?, of_right.type_of(right)?]);
                for (key, scope) in [(left, of_left), (right, of_right)] {
                    if let Some(common) = &common {
                        *key = scope.cast(take(key), common)?;
                    }
                    scope.use_keys(By::Equality, [key])?;
                }
            }
        }
        LogicalPlan::Distinct(Distinct::On(distinct)) => {
            // They must stay the first keys of the order.
            let by = if distinct.sort_expr.is_some() { By::Order } else { By::Equality };
            scope.use_keys(by, &mut distinct.on_expr)?;
            scope.use_keys(By::Order, distinct.sort_expr.iter_mut().flatten().map(|key| &mut key.expr))?;
        }
        LogicalPlan::Distinct(Distinct::All(input)) => {
            let columns: Vec<Expr> = input.schema().columns().into_iter().map(Expr::Column).collect();
            if columns.iter().any(|column| scope.needs_key(By::Equality, column)) {
                return scope.grouped_by_keys(&Aggregate::try_new(input.clone(), columns, Vec::new())?);
            }
        }
        LogicalPlan::Aggregate(all) if all.group_expr.iter().any(|one| scope.needs_key(By::Equality, one)) => {
            return scope.grouped_by_keys(all);
        }
        LogicalPlan::RecursiveQuery(query)
            if query.is_distinct && query.schema.fields().iter().any(|one| By::Equality.needs_key(one.data_type())) =>
        {
            return refusing_equal_rows(node);
        }
        _ => {}
    }
    Ok(node)
}

/// Makes a recursive `UNION` fail on a duplicate that it has kept. DataFusion cannot give it keys.
fn refusing_equal_rows(query: LogicalPlan) -> Result<LogicalPlan> {
    let columns: Vec<Expr> = query.schema().columns().into_iter().map(Expr::Column).collect();
    let mut keys = columns.clone();
    Scope { schema: query.schema(), zone: Zone::default() }.use_keys(By::Equality, &mut keys)?;
    let (hasher, seen) = (RandomState::new(), Mutex::new(HashMap::new()));
    let hashes = move |arrays: &[ArrayRef]| -> Result<Vec<u64>> {
        let fields = arrays.iter().map(|array| SortField::new(array.data_type().clone())).collect();
        Ok(RowConverter::new(fields)?.convert_columns(arrays)?.iter().map(|row| hasher.hash_one(row)).collect())
    };
    let check = kernel("is_unique", [keys, columns].concat(), DataType::Boolean, move |arrays| {
        let (keys, values) = arrays.split_at(arrays.len() / 2);
        let (mut rows, mut seen) = (hashes(keys)?.into_iter().zip(hashes(values)?), seen.lock());
        if rows.any(|(key, row)| *seen.entry(key).or_insert(row) != row) {
            return not_impl_err!(
                "a recursive UNION has equal rows in different forms, such as 1.0 and 1.00: \
                 give them one form, for example with round(x, 2)"
            );
        }
        Ok(Arc::new(BooleanArray::from(vec![true; keys[0].len()])))
    });
    Filter::try_new(check, Arc::new(query)).map(LogicalPlan::Filter)
}

impl Scope<'_> {
    pub(super) fn needs_key(&self, by: By, value: &Expr) -> bool {
        self.type_of(value).is_ok_and(|of| by.needs_key(&of))
    }

    /// Replaces values with their keys.
    pub(super) fn use_keys<'a>(&self, by: By, values: impl IntoIterator<Item = &'a mut Expr>) -> Result<()> {
        for value in values.into_iter().filter(|value| self.needs_key(by, value)) {
            *value = match self.type_of(value)? {
                Interval(_) => self.cast(take(value), &DURATION)?,
                of if by == By::Equality && Json::of(&of).is_some() => {
                    kernel("identity", vec![take(value)], Utf8, |arrays| Ok(Arc::new(json::identities(&arrays[0])?)))
                }
                of if has_numeric(&of) => {
                    let of = numeric::replaced(&of, &Utf8);
                    let mut key = kernel("numeric_key", vec![take(value)], of, |arrays| numeric::keys(&arrays[0]));
                    self.use_keys(by, [&mut key])?;
                    key
                }
                of if By::Equality.needs_key(&of) => return refuse("this comparison"),
                _ => kernel("sort_key", vec![take(value)], Binary, |arrays| Ok(Arc::new(sort_keys(&arrays[0])?))),
            };
        }
        Ok(())
    }

    /// Prepares the operands of a comparison.
    pub(super) fn comparable(&self, by: By, operands: &mut [&mut Expr]) -> Result<()> {
        self.keyed_type(by, operands)?;
        self.use_keys(by, operands.iter_mut().map(|operand| &mut **operand))
    }

    /// Prepares the operands of `IN`, `ANY` or `ALL` if one of them is `numeric`.
    pub(super) fn comparable_with_rows(&self, value: &mut Expr, subquery: &mut Subquery) -> Result<()> {
        let rows = Arc::new(with_number_unions(LogicalPlan::clone(&subquery.subquery))?);
        let [field] = &rows.schema().fields()[..] else { return Ok(()) };
        let Some(common) = common_number([self.type_of(value)?, field.data_type().clone()]) else { return Ok(()) };
        let (mut item, input) = match &*rows {
            LogicalPlan::Projection(only) => (only.expr[0].clone().unalias(), &only.input),
            _ => (Expr::from(rows.schema().qualified_field(0)), &rows),
        };
        for (key, schema) in [(value, self.schema), (&mut item, &**input.schema())] {
            let scope = Scope { schema, zone: Zone::default() };
            *key = scope.cast(take(key), &common)?;
            scope.use_keys(By::Order, [key])?;
        }
        let keys = Projection::try_new(vec![item.alias(format!("key{SEPARATOR}"))], input.clone())?;
        subquery.subquery = Arc::new(LogicalPlan::Projection(keys));
        Ok(())
    }

    /// Plans `greatest` or `least`. Returns `None` if DataFusion's function is right.
    pub(super) fn extreme(&self, name: &str, values: &mut [Expr]) -> Result<Option<Expr>> {
        let mut choices: Vec<_> = values.iter_mut().collect();
        self.unify_choices(&mut choices)?;
        let Some(of) = self.keyed_type(By::Order, &mut choices)? else { return Ok(None) };
        if of.is_nested() && By::Equality.needs_key(&numeric::replaced(&of, &Utf8)) {
            return refuse(name);
        }
        let is_least = name == "least";
        Ok(Some(kernel(name, values.to_vec(), of, move |arrays| {
            let keys = arrays.iter().map(sort_keys).collect::<Result<Vec<_>>>()?;
            let chosen = |row| {
                let present = (0..keys.len()).filter(|index| keys[*index].is_valid(row));
                let key = |index: &usize| keys[*index].value(row);
                (if is_least { present.min_by_key(key) } else { present.rev().max_by_key(key) }.unwrap_or(0), row)
            };
            let columns: Vec<&dyn Array> = arrays.iter().map(AsRef::as_ref).collect();
            Ok(interleave(&columns, &(0..arrays[0].len()).map(chosen).collect::<Vec<_>>())?)
        })))
    }

    /// Gives the operands their common type, and returns it if it needs a key. Keys of two types are not comparable.
    fn keyed_type(&self, by: By, operands: &mut [&mut Expr]) -> Result<Option<DataType>> {
        self.unify(operands)?;
        let types = operands.iter().map(|operand| self.type_of(operand)).collect::<Result<Vec<_>>>()?;
        match types.iter().find(|of| by.needs_key(of)) {
            Some(of) if types.iter().any(|other| other != of) => not_impl_err!("cast the compared values to one type"),
            keyed => Ok(keyed.cloned()),
        }
    }

    fn use_keys_in(&self, expr: &mut Expr) -> Result<()> {
        let any = |by, values: &[Expr]| values.iter().any(|value| self.needs_key(by, value));
        match expr {
            Expr::WindowFunction(call) => {
                if ["min", "max"].contains(&call.fun.name()) && any(By::Order, &call.params.args) {
                    return refuse("min or max over a window");
                }
                self.use_keys(By::Equality, &mut call.params.partition_by)?;
                let frame = &call.params.window_frame;
                let is_offset =
                    |bound: &WindowFrameBound| !bound.is_unbounded() && *bound != WindowFrameBound::CurrentRow;
                let has_offset = frame.units == WindowFrameUnits::Range
                    && (is_offset(&frame.start_bound) || is_offset(&frame.end_bound));
                for key in &mut call.params.order_by {
                    if has_offset && is_numeric(&self.type_of(&key.expr)?) {
                        key.expr = numeric::as_decimal(take(&mut key.expr));
                    }
                    self.use_keys(By::Order, [&mut key.expr])?;
                    // DataFusion has no frames over durations or bytes.
                    if self.type_of(&key.expr)? == DURATION {
                        key.expr = self.cast(take(&mut key.expr), &DataType::Int64)?;
                    } else if self.type_of(&key.expr)? == Binary {
                        key.expr = self.cast(take(&mut key.expr), &Utf8)?;
                    }
                }
                Ok(())
            }
            Expr::AggregateFunction(call) if call.func.name() == "grouping" => {
                for key in call.params.args.iter_mut().filter(|key| self.needs_key(By::Equality, key)) {
                    *key = grouping_key(take(key));
                }
                Ok(())
            }
            Expr::AggregateFunction(call) if call.params.distinct => match call.func.name() {
                "count" => self.use_keys(By::Equality, &mut call.params.args),
                name if any(By::Equality, &call.params.args) => refuse(&format!("{name}(DISTINCT …)")),
                _ => Ok(()),
            },
            Expr::AggregateFunction(call) => {
                self.use_keys(By::Order, call.params.order_by.iter_mut().map(|key| &mut key.expr))
            }
            Expr::ScalarFunction(call)
                if ["array_remove_all", "array_replace_all"].contains(&call.name())
                    && is_numeric(&self.type_of(&call.args[1])?) =>
            {
                call.args[0] = numeric::with_scale_of(take(&mut call.args[0]), call.args[1].clone());
                let texts =
                    call.args.iter().map(|one| self.cast(one.clone(), &numeric::replaced(&self.type_of(one)?, &Utf8)));
                call.args = texts.collect::<Result<_>>()?;
                *expr = self.cast(take(expr), &DataType::new_list(numeric_type(), true))?;
                Ok(())
            }
            Expr::ScalarFunction(call)
                if ["array_has", "array_pos"].iter().any(|start| call.name().starts_with(start))
                    && call.args.iter().take(2).all(|one| self.type_of(one).is_ok_and(|of| has_numeric(&of))) =>
            {
                self.use_keys(By::Equality, &mut call.args)
            }
            Expr::ScalarFunction(call)
                if ["array_has", "array_pos", "array_re", "array_m"]
                    .iter()
                    .any(|start| call.name().starts_with(start))
                    && any(By::Equality, &call.args) =>
            {
                refuse("searching an array")
            }
            Expr::GroupingSet(sets) => {
                let keys: Vec<&mut Expr> = match sets {
                    GroupingSet::Rollup(keys) | GroupingSet::Cube(keys) => keys.iter_mut().collect(),
                    GroupingSet::GroupingSets(sets) => sets.iter_mut().flatten().collect(),
                };
                for key in keys.into_iter().filter(|key| self.needs_key(By::Equality, key)) {
                    if !is_numeric(&self.type_of(key)?) {
                        return refuse("a grouping set");
                    }
                    *key = grouping_key(take(key));
                }
                Ok(())
            }
            Expr::InSubquery(InSubquery { expr, .. }) if self.needs_key(By::Equality, expr) => refuse("IN (SELECT …)"),
            Expr::SetComparison(SetComparison { expr, op, .. }) if self.needs_key(By::operator(*op), expr) => {
                refuse("ANY or ALL")
            }
            _ => Ok(()),
        }
    }

    /// Each group shows the first of its equal values.
    fn grouped_by_keys(&self, aggregate: &Aggregate) -> Result<LogicalPlan> {
        let (mut keys, mut calls) = (aggregate.group_expr.clone(), aggregate.aggr_expr.clone());
        let columns = aggregate.schema.columns();
        for (index, (key, column)) in keys.iter_mut().zip(&columns).enumerate() {
            if self.needs_key(By::Equality, key) {
                let mut value = take(key).unalias();
                calls.push(
                    first_value(value.clone(), Vec::new()).alias_qualified(column.relation.clone(), &column.name),
                );
                self.use_keys(By::Equality, [&mut value])?;
                *key = value.alias(format!("group{SEPARATOR}{index}"));
            }
        }
        let grouped = Arc::new(LogicalPlan::Aggregate(Aggregate::try_new(aggregate.input.clone(), keys, calls)?));
        Projection::try_new(columns.into_iter().map(Expr::Column).collect(), grouped).map(LogicalPlan::Projection)
    }
}

/// Prepares a `numeric` key of a grouping set.
fn grouping_key(key: Expr) -> Expr {
    let (table, name) = key.qualified_name();
    numeric::with_first_scale(key.unalias()).alias_qualified(table, name)
}

/// Returns the type in which two values are compared if one of them is `numeric`.
fn common_number(types: [DataType; 2]) -> Option<DataType> {
    let common = if types.iter().any(DataType::is_floating) { DataType::Float64 } else { numeric_type() };
    types.iter().any(is_numeric).then_some(common)
}

/// Returns bytes that have the order of the values.
fn sort_keys(values: &ArrayRef) -> Result<BinaryArray> {
    if let Interval(_) = values.data_type() {
        return sort_keys(&convert(values, &DURATION, &Zone::default())?);
    }
    let values = &numeric::keys(values)?;
    let field = SortField::new_with_options(values.data_type().clone(), SortOptions::default().nulls_last());
    let rows = RowConverter::new(vec![field])?.convert_columns(std::slice::from_ref(values))?;
    Ok(rows.iter().enumerate().map(|(index, row)| values.is_valid(index).then_some(row)).collect())
}

fn refuse<T>(what: &str) -> Result<T> {
    not_impl_err!(
        "{what} is not supported for this type: use ->> for JSON, extract(epoch from …) for an interval, \
         and a cast such as ::numeric(20, 6) for a number"
    )
}
