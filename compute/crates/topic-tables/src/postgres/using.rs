//! Merges the keys of a join with `USING` or `NATURAL` into one column each, which comes first.
//!
//! DataFusion keeps the keys of both sides, and takes either of them for an unqualified name or `*`. After an outer
//! join, that one may be NULL.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use datafusion::common::{Column, JoinConstraint as Planned, JoinType, Result, not_impl_err};
use datafusion::functions::expr_fn::coalesce;
use datafusion::logical_expr::{self, LogicalPlan, Projection};
use datafusion::sql::sqlparser::ast::{
    Expr, Join, JoinConstraint, JoinOperator, OrderByExpr, Query, Select, SelectItem, TableFactor, TableWithJoins,
    Visit as _, Visitor,
};

use super::names::{self, folded, unqualified};
use super::operators::Scope;
use super::zone::Zone;

/// The names that one `SELECT` uses.
#[derive(Default)]
struct Names {
    /// The number of subqueries around the visited node.
    depth: usize,
    tables: HashSet<String>,
    plain: HashSet<String>,
    /// Pairs of table and column, also those in subqueries.
    qualified: HashSet<(String, String)>,
}

/// Marks the joins whose keys [`merge`] must merge. That removes the keys of the sides, so a `SELECT` that needs both
/// kinds is refused.
pub(super) fn mark(select: &mut Select, order: &[OrderByExpr]) -> Result<()> {
    let mut joins = Vec::new();
    select.from.iter().for_each(|from| collect(from, &mut joins));
    let keyed: Vec<&Join> = joins.into_iter().filter(|join| constraint(join).is_some()).collect();
    let has_wildcard = select.projection.iter().any(|item| matches!(item, SelectItem::Wildcard(_)));
    if keyed.is_empty() || !has_wildcard && !keyed.iter().any(|join| keeps_right_rows(join)) {
        return Ok(());
    }
    let mut used = Names::default();
    let _ = select.visit(&mut used);
    let results: Vec<String> = select.projection.iter().filter_map(names::of_item).collect();
    for key in order {
        if !matches!(&key.expr, Expr::Identifier(name) if results.contains(&folded(name))) {
            let _ = key.visit(&mut used);
        }
    }
    // Unless the rows of a right side are kept, a merged key is that of the first table.
    if let [from] = &select.from[..]
        && let Some(first) = name_of(&from.relation)
        && !keyed.iter().any(|join| keeps_right_rows(join))
    {
        used.tables.remove(&first);
    }
    let names_side = select.projection.iter().any(|item| matches!(item, SelectItem::QualifiedWildcard(..)))
        || used
            .qualified
            .iter()
            .any(|(table, column)| used.tables.contains(table) && keyed.iter().any(|join| may_have_key(join, column)));
    if !names_side {
        select.from.iter_mut().for_each(nest);
        return Ok(());
    }
    let is_wrong = |(index, join): (usize, &&Join)| {
        let is_used = index + 1 < keyed.len() || used.plain.iter().any(|name| may_have_key(join, name));
        has_wildcard || is_used && keeps_right_rows(join)
    };
    if keyed.iter().enumerate().any(is_wrong) {
        return not_impl_err!("this key cannot be used both with its table and without it or by *: join with ON");
    }
    Ok(())
}

pub(super) fn has_outer_join(select: &Select) -> bool {
    let mut joins = Vec::new();
    select.from.iter().for_each(|from| collect(from, &mut joins));
    joins.into_iter().any(is_outer)
}

/// Removes the mark. Returns whether the join is `NATURAL`, or `None` if it had no mark.
pub(super) fn unmark(table: &mut TableWithJoins) -> Option<bool> {
    let [join] = &mut table.joins[..] else { return None };
    let is_natural = *constraint(join)? == JoinConstraint::Natural;
    std::mem::take(&mut join.global).then_some(is_natural)
}

/// A merged key belongs to the left table, so that it does not collide with a column of a table that is joined later.
pub(super) fn merge(plan: LogicalPlan, is_natural: bool) -> Result<LogicalPlan> {
    let LogicalPlan::Join(mut join) = plan else { return Ok(plan) };
    let mut keys: Vec<(&Column, &Column)> =
        join.on.iter().filter_map(|(left, right)| left.try_as_col().zip(right.try_as_col())).collect();
    if is_natural {
        keys.sort_by_key(|(left, _)| join.schema.maybe_index_of_column(left));
    }
    let merged = |(left, right): &(&Column, &Column)| {
        let sides = [left, right].map(|side| logical_expr::Expr::Column(Column::clone(side)));
        let key = match (join.join_type, sides) {
            (JoinType::Full, mut sides) => {
                Scope { schema: &join.schema, zone: Zone::default() }.unify_choices(&mut sides.each_mut())?;
                coalesce(sides.into())
            }
            (JoinType::Right, [_, key]) => key,
            (_, [key, _]) => return Ok(key),
        };
        Ok(key.alias_qualified(left.relation.clone(), &left.name))
    };
    let is_key = |column: &Column| keys.iter().any(|(left, right)| column == *left || column == *right);
    let others = join.schema.columns().into_iter().filter(|column| !is_key(column));
    let columns =
        keys.iter().map(merged).chain(others.map(logical_expr::Expr::Column).map(Ok)).collect::<Result<_>>()?;
    join.join_constraint = Planned::On;
    Ok(LogicalPlan::Projection(Projection::try_new(columns, Arc::new(LogicalPlan::Join(join)))?))
}

/// Lists the joins in the order in which they are made.
fn collect<'a>(from: &'a TableWithJoins, joins: &mut Vec<&'a Join>) {
    let steps = from.joins.iter().map(|join| (&join.relation, Some(join)));
    for (table, join) in [(&from.relation, None)].into_iter().chain(steps) {
        if let TableFactor::NestedJoin { table_with_joins, .. } = table {
            collect(table_with_joins, joins);
        }
        joins.extend(join);
    }
}

/// Puts each join with keys in parentheses, which brings it to the planner. ClickHouse's `GLOBAL` is the mark.
fn nest(from: &mut TableWithJoins) {
    let within = |table: &mut TableFactor| {
        if let TableFactor::NestedJoin { table_with_joins, .. } = table {
            nest(table_with_joins);
        }
    };
    let enclose = |from: &mut TableWithJoins| {
        let inner = TableWithJoins { relation: from.relation.clone(), joins: std::mem::take(&mut from.joins) };
        from.relation = TableFactor::NestedJoin { table_with_joins: Box::new(inner), alias: None };
    };
    within(&mut from.relation);
    for mut join in std::mem::take(&mut from.joins) {
        within(&mut join.relation);
        let has_keys = constraint(&join).is_some();
        if has_keys && !from.joins.is_empty() {
            enclose(from);
        }
        from.joins.push(Join { global: has_keys, ..join });
        if has_keys {
            enclose(from);
        }
    }
}

/// Returns the constraint if it is `USING` or `NATURAL`.
fn constraint(join: &Join) -> Option<&JoinConstraint> {
    use JoinOperator::{FullOuter, Inner, Join, Left, LeftOuter, Right, RightOuter};
    let (Join(by) | Inner(by) | Left(by) | LeftOuter(by) | Right(by) | RightOuter(by) | FullOuter(by)) =
        &join.join_operator
    else {
        return None;
    };
    matches!(by, JoinConstraint::Using(_) | JoinConstraint::Natural).then_some(by)
}

fn name_of(table: &TableFactor) -> Option<String> {
    match table {
        TableFactor::Table { alias: Some(alias), .. }
        | TableFactor::Derived { alias: Some(alias), .. }
        | TableFactor::UNNEST { alias: Some(alias), .. }
        | TableFactor::NestedJoin { alias: Some(alias), .. } => Some(folded(&alias.name)),
        TableFactor::Table { name, .. } => Some(unqualified(name)),
        _ => None,
    }
}

fn may_have_key(join: &Join, name: &str) -> bool {
    !matches!(constraint(join), Some(JoinConstraint::Using(keys)) if keys.iter().all(|key| unqualified(key) != name))
}

fn keeps_right_rows(join: &Join) -> bool {
    matches!(join.join_operator, JoinOperator::Right(_) | JoinOperator::RightOuter(_) | JoinOperator::FullOuter(_))
}

fn is_outer(join: &Join) -> bool {
    keeps_right_rows(join) || matches!(join.join_operator, JoinOperator::Left(_) | JoinOperator::LeftOuter(_))
}

impl Visitor for Names {
    type Break = ();

    fn pre_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.tables.extend(name_of(table).filter(|_| self.depth == 0));
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
        match expr {
            Expr::Identifier(name) if self.depth == 0 => _ = self.plain.insert(folded(name)),
            Expr::CompoundIdentifier(parts) if let [.., table, column] = &parts[..] => {
                self.qualified.insert((folded(table), folded(column)));
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }
}
