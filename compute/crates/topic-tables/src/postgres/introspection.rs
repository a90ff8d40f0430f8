//! Answers the parts of clients' catalog queries that DataFusion cannot plan. They ask for what no topic has: indexes,
//! constraints, defaults, collations, comments and storage options.

use std::ops::ControlFlow;

use datafusion::common::{Result, TableReference};
use datafusion::functions_aggregate::all_default_aggregate_functions;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Join, JoinOperator,
    OrderByKind, Query, Select, SelectItem, SetExpr, Statement, TableFactor, VisitMut as _, VisitorMut,
    visit_expressions, visit_expressions_mut,
};
use datafusion_postgres::datafusion_pg_catalog::pg_catalog::PG_CATALOG_TABLES;

use super::names::{aliased, of_item, unqualified};
use super::syntax::{column_name, flow, parser, template};
use crate::catalog::PG_CATALOG;
use crate::complexity;

/// Replaces asyncpg's recursive query for types. It needs that only for arrays, whose elements it knows.
const ARRAY_TYPES: &str = "SELECT t.oid, 'pg_catalog' AS ns, t.typname AS name, 'b'::bytea AS kind, NULL AS basetype,
    t.typelem AS elemtype, ','::bytea AS elemdelim, NULL AS range_subtype, NULL AS attrtypoids, NULL AS attrnames,
    0 AS depth, NULL AS basetype_name, e.typname AS elemtype_name, NULL AS range_subtype_name
    FROM pg_catalog.pg_type t JOIN pg_catalog.pg_type e ON e.oid = t.typelem WHERE t.oid = ANY($1::int unsigned[])";

/// Catalogs without rows.
const EMPTY: [&str; 7] =
    ["pg_attrdef", "pg_enum", "pg_inherits", "pg_partitioned_table", "pg_policy", "pg_sequence", "pg_trigger"];

/// psql asks with this condition whether a column has a collation of its own.
const OWN_COLLATION: &str = "AND a.attcollation <> t.typcollation)";

/// `tables` are those that the statement names.
pub(crate) fn simplify(statement: &mut Statement, tables: &[TableReference]) -> Result<()> {
    let is_about_catalog = tables.iter().any(|table| table.schema() == Some(PG_CATALOG));
    if is_about_catalog && let Statement::Query(query) = statement {
        let text = query.to_string();
        if text.starts_with("WITH RECURSIVE typeinfo_tree") {
            *query = parser(ARRAY_TYPES)?.parse_query()?;
        } else if text.contains("generate_subscripts(pg_catalog.pg_index.indkey") {
            // SQLAlchemy asks for the columns of keys and indexes.
            let names = query.body.as_select().into_iter().flat_map(|select| &select.projection).filter_map(of_item);
            let columns: Vec<_> = names.map(|name| format!("NULL AS {}", Ident::with_quote('"', name))).collect();
            *query = parser(&format!("SELECT {} WHERE false", columns.join(", ")))?.parse_query()?;
        } else if let SetExpr::Select(select) = &mut *query.body {
            // A column that is replaced keeps its name.
            for item in &mut select.projection {
                if let (Some(name), SelectItem::UnnamedExpr(expr)) = (of_item(item), &*item)
                    && of_catalog(expr).is_some()
                {
                    *item = SelectItem::ExprWithAlias { expr: expr.clone(), alias: Ident::with_quote('"', name) };
                }
            }
        }
    }
    let outcome = visit_expressions_mut(statement, |expr| {
        let (answer, operand) = match &*expr {
            Expr::Function(call) => (of_function(call), first_argument(call)),
            other => (is_about_catalog.then(|| of_catalog(other)).flatten(), None),
        };
        let answer = answer.map(|answer| template(answer, operand.into_iter().cloned().collect()));
        flow(answer.map_or(Ok(()), |answer| answer.map(|answer| *expr = answer)))
    });
    outcome.break_value().map_or(Ok(()), Err)
}

/// The rewriting of catalog queries makes a correlated subquery among the result's columns NULL, which is right only
/// if it asks for what no topic has. Returns the text with the others in a second pair of parentheses, which hides
/// them, or `None` if there are none.
pub(crate) fn with_kept_subqueries(sql: &str) -> Option<String> {
    let mut statements = parser(sql).ok()?.parse_statements().ok()?;
    statements.iter().try_for_each(complexity::check).ok()?;
    let mut kept = KeptSubqueries(0);
    let _ = statements.visit(&mut kept);
    (kept.0 > 0).then(|| statements.iter().map(Statement::to_string).collect::<Vec<_>>().join("; "))
}

struct KeptSubqueries(usize);

impl VisitorMut for KeptSubqueries {
    type Break = ();

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        for item in &mut select.projection {
            let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item else { continue };
            let Expr::Subquery(query) = &*expr else { continue };
            let catalog = query.body.as_select().and_then(looked_up_catalog);
            let is_empty = catalog.as_ref().is_some_and(|name| EMPTY.contains(&name.as_str()));
            if is_empty || of_catalog(expr).is_some() || expr.to_string().contains(OWN_COLLATION) {
                continue;
            }
            let kept = catalog
                .and_then(|_| as_aggregates(query).or_else(|| as_first_value(query)))
                .unwrap_or_else(|| Expr::Nested(Box::new(expr.clone())));
            if let Some(expr) = aliased(item) {
                *expr = kept;
                self.0 += 1;
            }
        }
        ControlFlow::Continue(())
    }
}

/// DataFusion plans a correlated subquery only if it is an aggregate.
fn as_aggregates(query: &Query) -> Option<Expr> {
    let is_cut = query.order_by.is_some() || query.limit_clause.is_some() || query.fetch.is_some();
    let with = |aggregate: &str| {
        let mut query = query.clone();
        let SetExpr::Select(select) = &mut *query.body else { return None };
        let ([column], None, false) = (&mut select.projection[..], &select.distinct, is_cut) else { return None };
        *column = SelectItem::UnnamedExpr(template(aggregate, vec![aliased(column)?.clone()]).ok()?);
        Some(Expr::Subquery(Box::new(query)))
    };
    template("only_row(_0, _1)", vec![with("min(_0)")?, with("count(*)")?]).ok()
}

/// Like [`as_aggregates`], for a query with `LIMIT 1`.
fn as_first_value(query: &Query) -> Option<Expr> {
    let (text, mut query) = (query.to_string().to_lowercase(), query.clone());
    let changes_rows = [" group by ", " over ", "unnest(", "distinct on "].iter().any(|words| text.contains(words));
    if changes_rows || query.limit_clause.take()?.to_string().trim() != "LIMIT 1" {
        return None;
    }
    let SetExpr::Select(select) = &mut *query.body else { return None };
    let [column] = &mut select.projection[..] else { return None };
    let (name, value) = (of_item(column), aliased(column)?.clone());
    if let Some(OrderByKind::Expressions(keys)) = query.order_by.as_mut().map(|order| &mut order.kind) {
        let names_result =
            |key: &Expr| key.to_string() == "1" || matches!(key, Expr::Identifier(_)) && column_name(key) == name;
        keys.iter_mut().filter(|key| names_result(&key.expr)).for_each(|key| key.expr = value.clone());
    }
    let order = query.order_by.take().map(|order| order.to_string()).unwrap_or_default();
    *column = parser(&format!("first_value({value} {order})")).ok()?.parse_select_item().ok()?;
    select.distinct = None;
    Some(Expr::Nested(Box::new(Expr::Subquery(Box::new(query)))))
}

/// Returns the catalog that a query reads first, if the query has no row without one of that catalog.
fn looked_up_catalog(select: &Select) -> Option<String> {
    let (first, aggregates) = (select.from.first()?, all_default_aggregate_functions());
    let TableFactor::Table { name, .. } = &first.relation else { return None };
    let is_aggregate = |name: String| {
        ["every", "variance"].contains(&&*name)
            || aggregates.iter().any(|one| one.name() == name || one.aliases().contains(&name))
    };
    let aggregate = visit_expressions(&select.projection, |expr| match expr {
        Expr::Function(call) if is_aggregate(unqualified(&call.name)) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    let adds_rows = |join: &Join| {
        matches!(join.join_operator, JoinOperator::Right(_) | JoinOperator::RightOuter(_) | JoinOperator::FullOuter(_))
    };
    let is_plain = aggregate.is_continue() && select.having.is_none() && !first.joins.iter().any(adds_rows);
    Some(unqualified(name)).filter(|name| is_plain && PG_CATALOG_TABLES.contains(&name.as_str()))
}

fn of_function(call: &Function) -> Option<&'static str> {
    let first = || first_argument(call).map(Expr::to_string).unwrap_or_default();
    Some(match unqualified(&call.name).as_str() {
        "col_description" | "obj_description" | "shobj_description" | "pg_get_constraintdef" => "NULL::text",
        "pg_size_pretty" if first().starts_with("pg_table_size(") => "NULL::text",
        "array_to_string" if first().contains("SELECT 'toast.' || x") || first() == "d.datacl" => "NULL::text",
        "pg_type_is_visible" | "pg_collation_is_visible" => "true",
        // SQLAlchemy would merge topics of the same name. psql, which writes `c.oid`, lists all namespaces.
        "pg_table_is_visible" if first() == "pg_catalog.pg_class.oid" => {
            "pg_catalog.pg_class.relnamespace IN \
             (SELECT own.oid FROM pg_catalog.pg_namespace own WHERE own.nspname = current_schema())"
        }
        "to_regtype" => {
            "(SELECT min(named.oid) FROM pg_catalog.pg_type named \
             WHERE _0 IN (named.typname, format_type(named.oid, -1)))"
        }
        "pg_advisory_unlock_all" => "''",
        "set_config" if first() == "'jit'" => "'off'",
        _ => return None,
    })
}

fn of_catalog(expr: &Expr) -> Option<&'static str> {
    const ABSENT: [&str; 4] = [
        "FROM pg_catalog.pg_attrdef WHERE",
        "FROM pg_catalog.pg_sequence WHERE",
        "FROM pg_catalog.pg_collation JOIN",
        "SELECT pg_catalog.pg_type.typcollation",
    ];
    match expr {
        Expr::Subquery(query) => {
            let text = query.to_string();
            (text.contains("pg_attribute.") && ABSENT.iter().any(|part| text.contains(part))).then_some("NULL")
        }
        Expr::BinaryOp { left, op: BinaryOperator::Eq, .. } => (column_name(left)? == "classoid").then_some("false"),
        _ => (column_name(expr)? == "reloptions").then_some("NULL"),
    }
}

fn first_argument(call: &Function) -> Option<&Expr> {
    let FunctionArguments::List(list) = &call.args else { return None };
    if let FunctionArg::Unnamed(FunctionArgExpr::Expr(first)) = list.args.first()? { Some(first) } else { None }
}
