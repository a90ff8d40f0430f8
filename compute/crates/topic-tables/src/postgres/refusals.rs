//! Refuses the plans for which DataFusion would compute another answer, and that have no correction.

use datafusion::arrow::datatypes::DataType::{self, Date32, Timestamp};
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result, not_impl_err};
use datafusion::logical_expr::expr::{Exists, InSubquery, SetComparison, WindowFunctionParams};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    Expr, ExprSchemable as _, Join, JoinType, LogicalPlan, Operator, Union, WindowFrameBound,
};

use super::arrays::is_flat;
use super::numeric::is_number;
use super::operators::{constant, scale};
use super::zone::Zone;

pub(crate) fn refuse_wrong_plans(plan: &LogicalPlan, zone: &Zone) -> Result<()> {
    let mut volatile = Vec::new();
    let check = |node: &LogicalPlan| {
        let schema = merge_schema(&node.inputs());
        match node {
            LogicalPlan::RecursiveQuery(query) => check_recursion(&query.recursive_term)?,
            // DataFusion runs a query of WITH again for each use.
            LogicalPlan::SubqueryAlias(_)
                if node.exists(|one| Ok(one.expressions().iter().any(Expr::is_volatile)))? =>
            {
                if volatile.contains(node) {
                    return not_impl_err!("a query of WITH that has random values can be used only once");
                }
                volatile.push(node.clone());
            }
            LogicalPlan::Join(join) => check_join(join, zone)?,
            // DataFusion would apply the correlated condition after the window.
            LogicalPlan::Window(window) if is_correlated(&window.input, &DFSchema::empty())? => {
                return not_impl_err!("a correlated subquery cannot have a window: use PARTITION BY and a join");
            }
            LogicalPlan::Values(rows) => {
                for value in rows.values.iter().flatten() {
                    if let Expr::Cast(cast) = value {
                        check_zones(&[cast.expr.get_type(&schema)?, cast.field.data_type().clone()])?;
                    }
                }
            }
            _ => {}
        }
        node.apply_expressions(|expr| expr.apply(|part| check_expression(part, &schema, zone)))
    };
    plan.apply_with_subqueries(check).map(drop)
}

/// The sides must still have their own types.
pub(super) fn check_union(union: &Union) -> Result<()> {
    for index in 0..union.schema.fields().len() {
        let types: Vec<_> = union.inputs.iter().map(|side| side.schema().field(index).data_type().clone()).collect();
        check_zones(&types)?;
        let is_quoted = |side: &LogicalPlan| {
            matches!(side, LogicalPlan::Projection(all)
                if constant(&all.expr[index].clone().unalias()).is_some())
        };
        let needs_type = types.iter().any(|of| is_number(of) || matches!(of, Timestamp(_, Some(_))));
        if needs_type && union.inputs.iter().any(|side| is_quoted(side)) {
            return not_impl_err!("a quoted constant in UNION needs a cast to the type of its column");
        }
    }
    Ok(())
}

fn check_expression(expr: &Expr, schema: &DFSchema, zone: &Zone) -> Result<TreeNodeRecursion> {
    let (name, arguments) = match expr {
        Expr::ScalarFunction(call) => (call.name(), &call.args),
        Expr::AggregateFunction(call) => (call.func.name(), &call.params.args),
        Expr::WindowFunction(call) => {
            check_frame(&call.params, schema)?;
            (call.fun.name(), &call.params.args)
        }
        Expr::Exists(Exists { subquery, .. }) => return check_correlation(&subquery.subquery, |_| true),
        Expr::InSubquery(InSubquery { expr, subquery, .. })
        | Expr::SetComparison(SetComparison { expr, subquery, .. }) => {
            if let Some(item) = subquery.subquery.schema().fields().first() {
                check_keys(&[expr.get_type(schema)?, item.data_type().clone()], zone)?;
            }
            let counts = |call: &Expr| matches!(call, Expr::AggregateFunction(call) if call.func.name() == "count");
            return check_correlation(&subquery.subquery, counts);
        }
        _ => return Ok(TreeNodeRecursion::Continue),
    };
    // A list of lists has the size of an array of two dimensions, but other elements and subscripts.
    let is_array = |argument: &Expr| argument.get_type(schema).is_ok_and(|of| is_flat(&of));
    match name {
        "array_dims" | "array_length" | "cardinality" | "flatten" => Ok(TreeNodeRecursion::Jump),
        "make_array" | "array_agg" if arguments.iter().any(is_array) => {
            not_impl_err!("an array of arrays is not supported: unnest the inner ones, or cast them to text")
        }
        _ => Ok(TreeNodeRecursion::Continue),
    }
}

/// DataFusion makes a join of the subquery. That has no `OFFSET`, and no row for an aggregate of nothing.
fn check_correlation(subquery: &LogicalPlan, needs_row: fn(&Expr) -> bool) -> Result<TreeNodeRecursion> {
    subquery.apply(|node| match node {
        _ if node.all_out_ref_exprs().is_empty() => Ok(TreeNodeRecursion::Jump),
        // `HAVING count(*) > 1` does not keep that row either.
        LogicalPlan::Filter(filter)
            if let (LogicalPlan::Aggregate(_), Expr::BinaryExpr(test)) = (&*filter.input, &filter.predicate)
                && matches!(test.op, Operator::Gt | Operator::GtEq)
                && !filter.predicate.contains_outer()
                && test.right.column_refs().is_empty() =>
        {
            Ok(TreeNodeRecursion::Jump)
        }
        LogicalPlan::Aggregate(all) if all.group_expr.is_empty() && all.aggr_expr.iter().any(needs_row) => {
            not_impl_err!("this aggregate is not supported in a correlated EXISTS or IN: compare (SELECT …) itself")
        }
        LogicalPlan::Limit(limit) if limit.skip.is_some() => {
            not_impl_err!("OFFSET is not supported in a correlated subquery: compare (SELECT count(*) …)")
        }
        _ => Ok(TreeNodeRecursion::Continue),
    })
}

fn check_join(join: &Join, zone: &Zone) -> Result<()> {
    for (left, right) in &join.on {
        check_keys(&[left.get_type(join.left.schema())?, right.get_type(join.right.schema())?], zone)?;
    }
    // DataFusion would apply the correlated condition after the join.
    for (optional, kind) in [(&join.right, JoinType::Left), (&join.left, JoinType::Right)] {
        if [kind, JoinType::Full].contains(&join.join_type) && is_correlated(optional, &join.schema)? {
            return not_impl_err!("the optional side of a join cannot refer to an outer query: join that table too");
        }
    }
    Ok(())
}

/// Returns whether a plan refers to a column that is neither its own nor among `beside`.
fn is_correlated(plan: &LogicalPlan, beside: &DFSchema) -> Result<bool> {
    for reference in plan.all_out_ref_exprs() {
        if let Expr::OuterReferenceColumn(_, column) = reference
            && !beside.has_column(&column)
            && !plan.exists(|node| Ok(node.schema().has_column(&column)))?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// DataFusion would round a float to a decimal.
fn check_keys(types: &[DataType], zone: &Zone) -> Result<()> {
    if types.iter().any(DataType::is_floating) && types.iter().any(DataType::is_decimal) {
        return not_impl_err!("a float cannot be compared with numeric here: cast both to float8");
    }
    if zone.is_utc() { Ok(()) } else { check_zones(types) }
}

/// DataFusion would take a local time for one in UTC.
fn check_zones(types: &[DataType]) -> Result<()> {
    let has_instant = types.iter().any(|of| matches!(of, Timestamp(_, Some(_))));
    if has_instant && types.iter().any(|of| matches!(of, Date32 | Timestamp(_, None))) {
        return not_impl_err!("times with and without a zone cannot be mixed here: cast them to one type");
    }
    Ok(())
}

/// DataFusion would round each step to the places of the first row.
fn check_recursion(step: &LogicalPlan) -> Result<()> {
    let LogicalPlan::Projection(step) = step else { return Ok(()) };
    for column in &step.expr {
        if let Expr::Cast(cast) = column.clone().unalias()
            && let Some((from, to)) =
                scale(&cast.expr.get_type(step.input.schema())?).zip(scale(cast.field.data_type()))
            && from > to
        {
            return not_impl_err!("a recursive column cannot gain places: cast both sides to plain numeric");
        }
    }
    Ok(())
}

/// DataFusion would round the offset of `RANGE` to the places of the key.
fn check_frame(window: &WindowFunctionParams, schema: &DFSchema) -> Result<()> {
    let places = window.order_by.first().and_then(|key| scale(&key.expr.get_type(schema).ok()?));
    for bound in [&window.window_frame.start_bound, &window.window_frame.end_bound] {
        if let (WindowFrameBound::Preceding(offset) | WindowFrameBound::Following(offset), Some(places)) =
            (bound, places)
            && values::decimal::scale(&offset.to_string()) > Some(places.into())
        {
            return not_impl_err!("the offset of RANGE must not have more decimal places than the key of its window");
        }
    }
    Ok(())
}
