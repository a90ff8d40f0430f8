//! Answers the parts of clients' catalog queries that DataFusion cannot plan. They ask for what no topic has: indexes,
//! constraints, defaults, collations, comments and storage options.

use std::ops::ControlFlow;

use datafusion::common::{Result, TableReference};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Select, SelectItem,
    SetExpr, Statement, VisitMut as _, VisitorMut, visit_expressions_mut, visit_relations,
};

use super::names::{of_item, unqualified};
use super::syntax::{column_name, flow, parser, template};
use crate::catalog::PG_CATALOG;
use crate::complexity;

/// Replaces asyncpg's recursive query for types. It needs that only for arrays, whose elements it knows.
const ARRAY_TYPES: &str = "SELECT t.oid, 'pg_catalog' AS ns, t.typname AS name, 'b'::bytea AS kind, NULL AS basetype,
    t.typelem AS elemtype, ','::bytea AS elemdelim, NULL AS range_subtype, NULL AS attrtypoids, NULL AS attrnames,
    0 AS depth, NULL AS basetype_name, e.typname AS elemtype_name, NULL AS range_subtype_name
    FROM pg_catalog.pg_type t JOIN pg_catalog.pg_type e ON e.oid = t.typelem WHERE t.oid = ANY($1::int unsigned[])";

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
        const FILLED: [&str; 5] = ["pg_attribute", "pg_class", "pg_namespace", "pg_tables", "pg_type"];
        for item in &mut select.projection {
            let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item else { continue };
            let reads_others = visit_relations(expr, |table| match unqualified(table) {
                name if name.starts_with("pg_") && !FILLED.contains(&&*name) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            });
            if matches!(expr, Expr::Subquery(_)) && reads_others.is_continue() {
                *expr = Expr::Nested(Box::new(expr.clone()));
                self.0 += 1;
            }
        }
        ControlFlow::Continue(())
    }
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
