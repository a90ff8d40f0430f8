//! The names of result columns. PostgreSQL's need not be unique, so they get a suffix that the client does not see.

use std::collections::HashSet;

use datafusion::sql::sqlparser::ast::{
    AccessExpr, DataType, Expr, Ident, ObjectName, OrderByExpr, Select, SelectItem, TimezoneInfo, TrimWhereField,
};

/// It begins the suffix, and is invisible in plans and error messages.
pub(super) const SEPARATOR: char = '\u{2063}';

/// Which names the expressions of a `SELECT` get.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Naming {
    /// PostgreSQL's, by which an outer query can refer to them.
    Inner,
    /// PostgreSQL's, always with a suffix, so that they cannot collide with columns of the input.
    Result,
    /// Their text.
    Descriptive,
}

pub(crate) fn shown(name: &str) -> &str {
    name.split(SEPARATOR).next().unwrap_or(name)
}

pub(super) fn assign(select: &mut Select, order: &mut [OrderByExpr], naming: Naming) {
    let is_wildcard = |item: &SelectItem| matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..));
    let (has_wildcard, mut used) = (select.projection.iter().any(is_wildcard), HashSet::new());
    for (index, item) in select.projection.iter_mut().enumerate() {
        let Some(name) = of_item(item) else { continue };
        let is_first = used.insert(name.clone());
        let (expr, label) = match item {
            SelectItem::ExprWithAlias { .. } if is_first => continue,
            SelectItem::UnnamedExpr(Expr::Identifier(_)) if is_first && !has_wildcard => continue,
            SelectItem::UnnamedExpr(expr) if naming == Naming::Descriptive => (expr.clone(), expr.to_string()),
            SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => (expr.clone(), name.clone()),
            _ => continue,
        };
        let is_plain = naming == Naming::Inner && is_first && !(has_wildcard && matches!(expr, Expr::Cast { .. }));
        if is_plain && matches!(expr, Expr::CompoundIdentifier(_)) {
            continue;
        }
        let alias = Ident::with_quote('"', if is_plain { label } else { format!("{label}{SEPARATOR}{index}") });
        for key in order.iter_mut() {
            let is_meant = match &key.expr {
                Expr::Identifier(key) => is_first && folded(key) == name,
                // It is a position.
                Expr::Value(_) => false,
                other => *other == expr,
            };
            if is_meant {
                key.expr = Expr::Identifier(alias.clone());
            }
        }
        *item = SelectItem::ExprWithAlias { expr, alias };
    }
}

pub(super) fn folded(name: &Ident) -> String {
    if name.quote_style.is_some() { name.value.clone() } else { name.value.to_ascii_lowercase() }
}

pub(super) fn unqualified(name: &ObjectName) -> String {
    name.0.last().and_then(|part| part.as_ident()).map(folded).unwrap_or_default()
}

pub(super) fn of_item(item: &SelectItem) -> Option<String> {
    match item {
        SelectItem::UnnamedExpr(expr) => Some(own_name(expr).unwrap_or_else(|| fallback(expr))),
        SelectItem::ExprWithAlias { alias, .. } => Some(folded(alias)),
        _ => None,
    }
}

/// Writes out the name of a column, and returns its expression, which can then be replaced.
pub(super) fn aliased(item: &mut SelectItem) -> Option<&mut Expr> {
    if let SelectItem::UnnamedExpr(expr) = &*item {
        *item = SelectItem::ExprWithAlias { expr: expr.clone(), alias: Ident::with_quote('"', of_item(item)?) };
    }
    if let SelectItem::ExprWithAlias { expr, .. } = item { Some(expr) } else { None }
}

/// Returns the name of a column or function, which a cast keeps.
fn own_name(expr: &Expr) -> Option<String> {
    let name = match expr {
        Expr::Identifier(name) => return Some(folded(name)),
        Expr::CompoundIdentifier(names) => return names.last().map(folded),
        Expr::Function(function) => return Some(unqualified(&function.name)),
        Expr::CompoundFieldAccess { root, access_chain } => {
            let mut steps = access_chain.iter().rev();
            let field = steps.find_map(|step| if let AccessExpr::Dot(field) = step { Some(field) } else { None });
            return own_name(field.unwrap_or(root));
        }
        Expr::Nested(expr) | Expr::Cast { expr, .. } | Expr::Collate { expr, .. } => return own_name(expr),
        Expr::Case { else_result, .. } => return own_name(else_result.as_ref()?),
        Expr::Subquery(query) => return of_item(query.body.as_select()?.projection.first()?),
        Expr::Array(_) => "array",
        Expr::AtTimeZone { .. } => "timezone",
        Expr::Ceil { .. } => "ceil",
        Expr::Exists { negated: false, .. } => "exists",
        Expr::Extract { .. } => "extract",
        Expr::Floor { .. } => "floor",
        Expr::Overlay { .. } => "overlay",
        Expr::Position { .. } => "position",
        Expr::Substring { shorthand: true, .. } => "substr",
        Expr::Substring { .. } => "substring",
        Expr::Trim { trim_where: Some(TrimWhereField::Leading), .. } => "ltrim",
        Expr::Trim { trim_where: Some(TrimWhereField::Trailing), .. } => "rtrim",
        Expr::Trim { .. } => "btrim",
        Expr::Tuple(_) => "row",
        _ => return None,
    };
    Some(name.to_owned())
}

fn fallback(expr: &Expr) -> String {
    match expr {
        Expr::Nested(expr) => fallback(expr),
        Expr::Cast { data_type, .. } => type_name(data_type),
        Expr::TypedString(constant) => type_name(&constant.data_type),
        Expr::Interval(_) => "interval".to_owned(),
        Expr::Case { .. } => "case".to_owned(),
        _ => "?column?".to_owned(),
    }
}

fn type_name(of: &DataType) -> String {
    let written = of.to_string().to_ascii_lowercase();
    let name = match written.split(['(', '[', ' ']).next().unwrap_or_default() {
        "smallint" => "int2",
        "int" | "integer" => "int4",
        "bigint" => "int8",
        "real" => "float4",
        "float" | "double" => "float8",
        "decimal" => "numeric",
        "boolean" => "bool",
        "character" => "varchar",
        _ if matches!(of, DataType::Timestamp(_, TimezoneInfo::WithTimeZone)) => "timestamptz",
        name => name,
    };
    name.to_owned()
}
