//! Corrects the plans of subqueries: NULL in the result of `IN`, and the order that an aggregate sees.

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, ExprSchema as _, Result};
use datafusion::logical_expr::expr::{InSubquery, SetComparison, SetQuantifier};
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, Distinct, Expr, Filter, Limit, LogicalPlan, Operator, Projection, SortExpr, Subquery,
    SubqueryAlias, not_exists,
};

use super::names::SEPARATOR;

/// The aggregates whose result shows the order of their input.
const ORDERED: [&str; 2] = ["array_agg", "string_agg"];

pub(crate) fn with_exact_subqueries(plan: LogicalPlan) -> Result<LogicalPlan> {
    let correct = |node: LogicalPlan| match node {
        LogicalPlan::Filter(_) => {
            let schema = node.schema().clone();
            node.map_expressions(|condition| exact_condition(condition, Operator::And, &schema))
        }
        LogicalPlan::Aggregate(aggregate) => keep_order(aggregate),
        other => Ok(Transformed::no(other)),
    };
    Ok(plan.transform_up_with_subqueries(correct)?.data)
}

/// DataFusion's `IN` gives false instead of NULL. That does no harm below `AND` and `OR` alone, and it has a correct
/// join for an uncorrelated `NOT IN` below `AND` alone. Any other becomes `= ANY`, which compares all pairs of rows.
///
/// `below` is `Or` if there is one above the condition.
fn exact_condition(condition: Expr, below: Operator, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let has_join = |test: &InSubquery| below == Operator::And && test.subquery.outer_ref_columns.is_empty();
    match &condition {
        Expr::BinaryExpr(BinaryExpr { op: Operator::And, .. }) => {
            condition.map_children(|part| exact_condition(part, below, schema))
        }
        Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
            condition.map_children(|part| exact_condition(part, Operator::Or, schema))
        }
        Expr::InSubquery(test) if !test.negated || has_join(test) => Ok(Transformed::no(condition)),
        Expr::Not(inner) if matches!(&**inner, Expr::InSubquery(test) if has_join(test)) => {
            Ok(Transformed::no(condition))
        }
        Expr::InSubquery(test) if let Some(absent) = has_no_match(test, schema)? => Ok(Transformed::yes(absent)),
        Expr::Not(inner)
            if let Expr::InSubquery(test @ InSubquery { negated: false, .. }) = &**inner
                && let Some(absent) = has_no_match(test, schema)? =>
        {
            Ok(Transformed::yes(absent))
        }
        _ => condition.transform_up(|expr| {
            let Expr::InSubquery(InSubquery { expr, subquery, negated }) = expr else {
                return Ok(Transformed::no(expr));
            };
            // DataFusion confuses the two sides if their columns have the same name.
            let named = LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(subquery.subquery, "compared")?);
            let subquery = Subquery { subquery: Arc::new(named), ..subquery };
            let any = Expr::SetComparison(SetComparison::new(expr, subquery, Operator::Eq, SetQuantifier::Any));
            Ok(Transformed::yes(if negated { !any } else { any }))
        }),
    }
}

/// Writes a correlated `NOT IN` as `NOT EXISTS`, which is false instead of NULL. DataFusion cannot plan `= ANY` for it,
/// because it needs all references to the outer row in one filter.
fn has_no_match(test: &InSubquery, outer: &DFSchema) -> Result<Option<Expr>> {
    let query = match &*test.subquery.subquery {
        LogicalPlan::Distinct(Distinct::All(query)) => query,
        query => query,
    };
    let LogicalPlan::Projection(Projection { expr, input, .. }) = query else { return Ok(None) };
    let ([item], LogicalPlan::Filter(filter)) = (&expr[..], &**input) else { return Ok(None) };
    let is_hidden = test.expr.column_refs().iter().any(|column| filter.input.schema().has_column(column));
    if is_hidden || !filter.predicate.contains_outer() {
        return Ok(None);
    }
    let to_outer = |expr| match expr {
        Expr::Column(column) => {
            Ok(Transformed::yes(Expr::OuterReferenceColumn(outer.field_from_column(&column)?.clone(), column)))
        }
        other => Ok(Transformed::no(other)),
    };
    let may_match = Expr::clone(&test.expr).transform_up(to_outer)?.data.eq(item.clone().unalias()).is_not_false();
    let matches = Filter::try_new(filter.predicate.clone().and(may_match), filter.input.clone())?;
    Ok(Some(not_exists(Arc::new(LogicalPlan::Filter(matches)))))
}

/// Gives the `ORDER BY` of a subquery to the aggregates that read it. DataFusion would drop it.
fn keep_order(aggregate: Aggregate) -> Result<Transformed<LogicalPlan>> {
    let needs_order = |expr: &Expr| {
        matches!(expr, Expr::AggregateFunction(call)
            if ORDERED.contains(&call.func.name()) && call.params.order_by.is_empty() && !call.params.distinct)
    };
    let sorted = if aggregate.aggr_expr.iter().any(needs_order) { with_sort_keys(&aggregate.input)? } else { None };
    let Some((input, keys)) = sorted else { return Ok(Transformed::no(LogicalPlan::Aggregate(aggregate))) };
    let order: Vec<SortExpr> =
        last_columns(&input, keys.len()).zip(&keys).map(|(column, key)| key.with_expr(column)).collect();
    let ordered = |mut expr: Expr| {
        if !needs_order(&expr) {
            return expr;
        }
        let name = expr.schema_name().to_string();
        if let Expr::AggregateFunction(call) = &mut expr {
            call.params.order_by.clone_from(&order);
        }
        expr.alias(name)
    };
    let calls = aggregate.aggr_expr.into_iter().map(ordered).collect();
    Ok(Transformed::yes(LogicalPlan::Aggregate(Aggregate::try_new(input, aggregate.group_expr, calls)?)))
}

/// If the rows of `plan` are sorted, returns it with a further column for each key, and the keys.
fn with_sort_keys(plan: &Arc<LogicalPlan>) -> Result<Option<(Arc<LogicalPlan>, Vec<SortExpr>)>> {
    let input = match &**plan {
        LogicalPlan::Sort(sort) => {
            let named = |(index, key): (usize, &SortExpr)| key.expr.clone().alias(format!("key{SEPARATOR}{index}"));
            let columns = plan.schema().columns().into_iter().map(Expr::Column);
            let columns = columns.chain(sort.expr.iter().enumerate().map(named)).collect();
            let extended = LogicalPlan::Projection(Projection::try_new(columns, plan.clone())?);
            return Ok(Some((Arc::new(extended), sort.expr.clone())));
        }
        LogicalPlan::Projection(Projection { input, .. })
        | LogicalPlan::SubqueryAlias(SubqueryAlias { input, .. })
        | LogicalPlan::Filter(Filter { input, .. })
        | LogicalPlan::Limit(Limit { input, .. }) => input,
        _ => return Ok(None),
    };
    let Some((input, keys)) = with_sort_keys(input)? else { return Ok(None) };
    let mut expressions = plan.expressions();
    if let LogicalPlan::Projection(_) = **plan {
        expressions.extend(last_columns(&input, keys.len()));
    }
    Ok(Some((Arc::new(plan.with_new_exprs(expressions, vec![Arc::unwrap_or_clone(input)])?), keys)))
}

fn last_columns(plan: &LogicalPlan, count: usize) -> impl Iterator<Item = Expr> {
    plan.schema().columns().into_iter().skip(plan.schema().fields().len() - count).map(Expr::Column)
}
