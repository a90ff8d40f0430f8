//! Rewrites a parsed statement: directly where types do not matter, and otherwise by marking it for the planner.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::arrow::datatypes::DataType as ArrowType;
use datafusion::common::{DataFusionError, Result, not_impl_err};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator as Op, CastKind, CharacterLength, Cte, DataType, ExactNumberInfo, Expr, FunctionArg,
    FunctionArgExpr, FunctionArguments, Ident, LimitClause, OrderByExpr, OrderByKind, Query, Select, SelectItem,
    SetExpr, SetOperator, SetQuantifier, Statement, TableAlias, TableAliasColumnDef, TableFactor, TableWithJoins,
    UnaryOperator, Value, VisitMut as _, VisitorMut, visit_expressions, visit_expressions_mut, visit_relations,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer};

use super::functions::{ADAPTED, ADDED};
use super::intervals::{interval_in_words, whole_count};
use super::names::{self, Naming, folded, unqualified};
use super::numeric::{has_numeric, is_numeric};
use super::zone::Zone;
use super::{using, windows};

/// The start of a marker operator, which no statement can contain. The name of a rule follows, and the right operand is
/// the time zone.
pub(super) const MARKER: &str = "postgres ";

/// A function that takes any arguments. It brings those of a function that DataFusion lacks to the planner.
const CARRIER: &str = "coalesce";

/// The rule for all other functions. They get floats instead of `numeric`.
pub(super) const FOREIGN: &str = "foreign";

/// The functions that take any type and need no rule.
const GENERIC: [&str; 6] = ["count", "first_value", "grouping", "last_value", "row", "unnest"];

/// How many kinds of values decide the type of a column of `VALUES`.
const MAX_SAMPLES: usize = 8;

/// Bounds the work of planning a recursive query.
const MAX_COPIED_BYTES: usize = 64 << 10;

/// Translates one statement.
pub(crate) struct Translator<'a> {
    zone: &'a Zone,
    parameters: &'a [Option<ArrowType>],
    /// That of the next query. The outermost one is visited first.
    naming: Naming,
    has_union: bool,
    has_outer_join: bool,
    /// Whether the statement uses `value`, which is DataFusion's name for the column of `generate_series`.
    names_value: bool,
}

impl<'a> Translator<'a> {
    pub(crate) fn new(zone: &'a Zone, parameters: &'a [Option<ArrowType>], has_descriptive_names: bool) -> Self {
        let naming = if has_descriptive_names { Naming::Descriptive } else { Naming::Result };
        Translator { zone, parameters, naming, has_union: false, has_outer_join: false, names_value: false }
    }

    pub(crate) fn translate(mut self, statement: &mut Statement) -> Result<()> {
        let _: ControlFlow<()> = visit_expressions_mut(statement, |expr| {
            correct_precedence(expr);
            self.names_value |= column_name(expr).is_some_and(|name| name == "value");
            ControlFlow::Continue(())
        });
        statement.visit(&mut self).break_value().map_or(Ok(()), Err)?;
        windows::refuse_remaining(statement)
    }

    fn mark(&self, rule: &str, expr: Expr) -> Expr {
        binary(expr, Op::Custom(format!("{MARKER}{rule}")), quoted(self.zone.name()))
    }

    fn call(&self, rule: &str, arguments: Vec<Expr>) -> Result<Expr> {
        Ok(self.mark(rule, function(CARRIER, arguments)?))
    }

    fn query(&mut self, query: &mut Query) -> Result<()> {
        if let Some(fetch) = query.fetch.take_if(|fetch| !fetch.with_ties && !fetch.percent) {
            let offset = match query.limit_clause.take() {
                None => None,
                Some(LimitClause::LimitOffset { limit: None, offset, .. }) => offset,
                Some(_) => return not_impl_err!("a query cannot have both LIMIT and FETCH"),
            };
            let limit = Some(fetch.quantity.unwrap_or_else(|| number(1)));
            query.limit_clause = Some(LimitClause::LimitOffset { limit, offset, limit_by: Vec::new() });
        }
        if let Some(LimitClause::LimitOffset { limit, offset, .. }) = &mut query.limit_clause {
            for count in limit.iter_mut().chain(offset.iter_mut().map(|offset| &mut offset.value)) {
                *count = template("_0::bigint", vec![take(count)])?;
            }
        }
        for table in query.with.iter_mut().filter(|with| with.recursive).flat_map(|with| &mut with.cte_tables) {
            self.recursion(table)?;
        }
        let order = match query.order_by.as_mut().map(|order| &mut order.kind) {
            Some(OrderByKind::Expressions(keys)) => &mut keys[..],
            _ => &mut [],
        };
        let naming = std::mem::replace(&mut self.naming, Naming::Inner);
        self.body(&mut query.body, order, naming)
    }

    /// Makes decimals `numeric`, because each step can add places, and gives a step's numbers the types of the first rows.
    fn recursion(&self, table: &mut Cte) -> Result<()> {
        let SetExpr::SetOperation { left, right, .. } = &mut *table.query.body else { return Ok(()) };
        let own = folded(&table.alias.name);
        let reads_itself = visit_relations(right, |name| {
            if unqualified(name) == own { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let (mut start, text) = (parser("SELECT 1")?.parse_query()?, left.to_string());
        start.body.clone_from(left);
        let Some((first, step)) = written_columns(left).zip(written_columns(right)) else { return Ok(()) };
        for column in first {
            *column = self.call("recursive", vec![self.result_column(take(column))?])?;
        }
        // The planner learns each type from a copy of the first part, which it never runs.
        let has_copies =
            reads_itself.is_break() && text.len() * step.len() <= MAX_COPIED_BYTES && !text.contains("RECURSIVE");
        let columns = (0..step.len()).map(|index| TableAliasColumnDef::from_name(format!("c{index}"))).collect();
        let alias = TableAlias { columns, ..table.alias.clone() };
        for (index, column) in step.into_iter().enumerate() {
            let mut arguments = vec![self.result_column(take(column))?];
            if has_copies {
                arguments.push(over_subquery(&format!("c{index}"), start.clone(), Some(alias.clone()))?);
            }
            // The usual carrier would be translated later, which gives its arguments a common type.
            *column = self.mark("recursive", function("row", arguments)?);
        }
        Ok(())
    }

    fn body(&mut self, body: &mut SetExpr, order: &mut [OrderByExpr], naming: Naming) -> Result<()> {
        match body {
            SetExpr::Select(select) => {
                self.has_outer_join |= using::has_outer_join(select);
                using::mark(select, order)?;
                names::assign(select, order, naming);
                for item in &mut select.projection {
                    if let SelectItem::ExprWithAlias { expr, .. } = item {
                        *expr = self.result_column(take(expr))?;
                        if naming != Naming::Inner {
                            self.keep_result_type(expr)?;
                        }
                    }
                }
            }
            SetExpr::Values(values) => {
                for index in 0..values.rows.first().map_or(0, |row| row.len()) {
                    self.values_column(values.rows.iter_mut().filter_map(|row| row.get_mut(index)).collect())?;
                }
            }
            // DataFusion does not count the duplicates.
            SetExpr::SetOperation { op, set_quantifier: SetQuantifier::All, .. } if *op != SetOperator::Union => {
                return not_impl_err!("{op} ALL is not supported: use {op} or EXISTS");
            }
            SetExpr::SetOperation { left, right, set_quantifier, .. } => {
                self.has_union = true;
                let naming = if set_quantifier.to_string().ends_with("NAME") { Naming::Inner } else { naming };
                self.body(left, order, naming)?;
                self.body(right, &mut [], naming)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn table(&self, table: &mut TableFactor) -> Result<()> {
        match table {
            TableFactor::Table { sample: Some(_), .. } => return not_impl_err!("TABLESAMPLE is not supported"),
            TableFactor::Table { with_ordinality: true, .. } => {
                return not_impl_err!("WITH ORDINALITY is not supported: use row_number()");
            }
            TableFactor::Table { name, alias, args: Some(arguments), .. }
                if ["generate_series", "range"].contains(&&*unqualified(name)) =>
            {
                let is_integer = arguments.args.iter().all(|bound| bound.to_string().parse::<i32>().is_ok());
                for argument in &mut arguments.args {
                    if let FunctionArg::Unnamed(FunctionArgExpr::Expr(bound)) = argument {
                        *bound = self.call("series_bound", vec![take(bound)])?;
                    }
                }
                if unqualified(name) == "generate_series" && !self.names_value {
                    name_only_column(alias, "generate_series");
                    if is_integer {
                        let alias = alias.take();
                        let subquery = select_from("value::int AS value", table.clone())?;
                        *table = TableFactor::Derived { lateral: false, subquery, alias, sample: None };
                    }
                }
            }
            TableFactor::UNNEST { alias, array_exprs, .. } if array_exprs.len() == 1 => {
                name_only_column(alias, "unnest");
            }
            // Parentheses around a single table mark it for the planner.
            TableFactor::Table { args: None, .. } | TableFactor::Derived { lateral: false, .. } if self.has_union => {
                let table_with_joins = Box::new(TableWithJoins { relation: table.clone(), joins: Vec::new() });
                *table = TableFactor::NestedJoin { table_with_joins, alias: None };
            }
            _ => {}
        }
        Ok(())
    }

    /// A sum of `bigint` is `numeric` within an expression, but existing clients read it as `bigint`.
    fn keep_result_type(&self, column: &mut Expr) -> Result<()> {
        if matches!(column, Expr::Function(call) if unqualified(&call.name) == "sum") {
            *column = self.call("sum_result", vec![take(column)])?;
        }
        Ok(())
    }

    /// Gives the values of a column of `VALUES` their common type, by planning each as a choice between it and samples.
    fn values_column(&self, column: Vec<&mut Expr>) -> Result<()> {
        // Values that differ only in their texts or whole digits have the same kind of type.
        let shape = |value: &Expr| {
            let mut value = value.clone();
            let _: ControlFlow<()> = visit_expressions_mut(&mut value, |part| {
                if let Expr::Value(constant) = part {
                    match &mut constant.value {
                        Value::SingleQuotedString(text) => text.clear(),
                        Value::Number(digits, _) if !digits.contains(['e', 'E']) => {
                            *digits =
                                format!("{:?}", (digits.len() > 18, digits.find('.').map(|at| digits.len() - at)));
                        }
                        _ => {}
                    }
                }
                ControlFlow::Continue(())
            });
            value.to_string()
        };
        let mut shapes = HashSet::new();
        let samples = column.iter().filter(|value| shapes.insert(shape(value))).take(MAX_SAMPLES);
        let samples: Vec<Expr> = samples.map(|value| self.result_column(Expr::clone(value))).collect::<Result<_>>()?;
        for value in column {
            *value = self.result_column(take(value))?;
            if samples.len() > 1 {
                *value = self.call("first", [take(value)].into_iter().chain(samples.iter().cloned()).collect())?;
            }
        }
        Ok(())
    }

    fn result_column(&self, expr: Expr) -> Result<Expr> {
        Ok(match expr {
            Expr::Value(value) if matches!(value.value, Value::Number(..)) => self.mark("", Expr::Value(value)),
            Expr::Exists { subquery, negated } => {
                let count = over_subquery("count(*)", subquery, None)?;
                binary(count, if negated { Op::Eq } else { Op::Gt }, number(0))
            }
            other => other,
        })
    }

    /// The operands are translated already.
    fn expression(&self, mut expr: Expr) -> Result<Expr> {
        Ok(match &mut expr {
            Expr::Value(value) => match &value.value {
                Value::Number(digits, _) if digits.contains(['e', 'E']) || digits.len() > 28 => {
                    // With a large exponent, results would soon exceed the digits of a decimal.
                    match without_exponent(digits, 9).filter(|plain| plain.len() <= 28) {
                        Some(plain) => Expr::value(Value::Number(plain, false)),
                        None => self.cast(quoted(digits), DataType::Numeric(ExactNumberInfo::None))?,
                    }
                }
                Value::HexStringLiteral(digits) => {
                    return not_impl_err!("bit strings are not supported: for bytes, write '\\x{digits}'::bytea");
                }
                Value::Placeholder(name) => {
                    let index = name.get(1..).and_then(|digits| digits.parse::<usize>().ok()?.checked_sub(1));
                    match index.and_then(|index| self.parameters.get(index)?.as_ref()) {
                        Some(of) if has_numeric(of) => {
                            self.mark(if is_numeric(of) { "numeric" } else { "numeric[]" }, expr)
                        }
                        Some(of) => self.mark(&of.to_string(), expr),
                        None => expr,
                    }
                }
                _ => expr,
            },
            Expr::Interval(interval) if interval.leading_field.is_none() => {
                if let Some(text) = text_of(&interval.value) {
                    *interval.value = quoted(&interval_in_words(text));
                }
                expr
            }
            Expr::Interval(interval) => {
                let written = text_of(&interval.value).zip(interval.leading_field.as_ref());
                if let Some(count) = written.and_then(|(text, field)| whole_count(text, field)) {
                    *interval.value = quoted(&count);
                }
                expr
            }
            Expr::TypedString(constant) => {
                self.cast(Expr::Value(constant.value.clone()), constant.data_type.clone())?
            }
            Expr::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type,
                array: false,
                format: None,
            } => self.cast(take(expr), data_type.clone())?,
            Expr::BinaryOp { left, op, right } => self.operator(take(left), op.clone(), take(right))?,
            Expr::AnyOp { left, compare_op: Op::Eq, right, .. } if let Some(list) = items(right) => {
                self.mark("", Expr::InList { expr: left.clone(), list, negated: false })
            }
            // DataFusion heeds NULL elements only for ALL, and in a constant array.
            Expr::AnyOp { left, compare_op, right, .. }
                if !matches!(**right, Expr::Subquery(_))
                    && (*compare_op != Op::Eq || has_column(right))
                    && let Some(compare_op) = opposite(compare_op) =>
            {
                let all = Expr::AllOp { left: left.clone(), compare_op, right: right.clone() };
                template("NOT _0", vec![self.expression(all)?])?
            }
            Expr::AnyOp { left, right, .. } | Expr::AllOp { left, right, .. } => {
                match take(right) {
                    // DataFusion confuses the two sides if their columns have the same name.
                    Expr::Subquery(query) => {
                        let mut alias = None;
                        name_only_column(&mut alias, "compared");
                        **right = over_subquery("*", query, alias)?;
                        self.mark("", expr)
                    }
                    array => {
                        let both = vec![array, take(left)];
                        (**left, **right) = (self.call("item_of", both.clone())?, self.call("array_of", both)?);
                        expr
                    }
                }
            }
            Expr::Like { pattern, escape_char, .. } | Expr::ILike { pattern, escape_char, .. } => {
                if let Some(escape) = escape_char.take() {
                    **pattern = self.call("like_escape", vec![take(pattern), Expr::Value(escape)])?;
                }
                expr
            }
            Expr::SimilarTo { escape_char: Some(_), .. } => return not_impl_err!("SIMILAR TO cannot have ESCAPE"),
            Expr::SimilarTo { negated, expr, pattern, .. } => {
                let operator = if *negated { Op::PGRegexNotMatch } else { Op::PGRegexMatch };
                self.operator(take(expr), operator, self.call("similar_to", vec![take(pattern)])?)?
            }
            Expr::AtTimeZone { timestamp, time_zone } => {
                self.call("timezone", vec![take(time_zone), take(timestamp)])?
            }
            Expr::Collate { expr, collation } if ["C", "POSIX", "default"].contains(&&*unqualified(collation)) => {
                take(expr)
            }
            Expr::IsNull(row) if let Some(fields) = fields_of(row) => all_of(fields, Expr::IsNull),
            Expr::IsNotNull(row) if let Some(fields) = fields_of(row) => all_of(fields, Expr::IsNotNull),
            Expr::InList { expr: row, list, negated } if fields_of(row).is_some() && !list.is_empty() => {
                let differs = |item: &mut Expr| self.operator(Expr::clone(row), Op::NotEq, take(item));
                let is_absent = all_of(list.iter_mut().map(differs).collect::<Result<_>>()?, Expr::Nested);
                template(if *negated { "_0" } else { "NOT _0" }, vec![is_absent])?
            }
            Expr::Between { expr: row, negated, low, high } if fields_of(row).is_some() => {
                let above = self.operator(Expr::clone(row), Op::GtEq, take(low))?;
                let is_within = binary(above, Op::And, self.operator(take(row), Op::LtEq, take(high))?);
                template(if *negated { "NOT _0" } else { "_0" }, vec![is_within])?
            }
            // DataFusion would also count the rows that the join has filled with NULL.
            Expr::Function(call) if self.has_outer_join && takes_whole_rows(&call.args) => {
                return not_impl_err!("{call} is not supported with an outer join: name a column of the join's key");
            }
            Expr::Function(call) => {
                let (name, is_bare) = (unqualified(&call.name), call.args == FunctionArguments::None);
                let other_name = match name.as_str() {
                    "current_user" | "session_user" | "user" if is_bare => return function("session_user", Vec::new()),
                    "current_catalog" => "current_database",
                    "current_date" => return self.cast(function("now", Vec::new())?, DataType::Date),
                    "localtimestamp" if is_bare => return self.expression(template("now()::timestamp", Vec::new())?),
                    "every" => "bool_and",
                    "variance" => "var_samp",
                    name if ADDED.contains(&name) => CARRIER,
                    name if ADAPTED.contains(&name) => return Ok(self.mark(name, expr)),
                    name if GENERIC.contains(&name) || unnamed(&call.args).next().is_none() => return Ok(expr),
                    _ => return Ok(self.mark(FOREIGN, expr)),
                };
                call.name = vec![Ident::new(other_name)].into();
                if other_name == CARRIER || ADAPTED.contains(&other_name) { self.mark(&name, expr) } else { expr }
            }
            Expr::Identifier(name) if name.quote_style.is_none() && folded(name) == "current_schema" => {
                function("current_schema", Vec::new())?
            }
            Expr::Array(array) if array.elem.iter().any(|item| column_name(item).is_some()) => self.mark("array", expr),
            Expr::Array(_) => self.mark("constant_array", expr),
            Expr::UnaryOp { op: UnaryOperator::Plus, expr } => take(expr),
            Expr::UnaryOp { op: UnaryOperator::Minus, expr: value }
                if !matches!(**value, Expr::Value(_) | Expr::Interval(_)) =>
            {
                self.call("negate", vec![take(value)])?
            }
            Expr::Ceil { .. } => self.mark("ceiling", expr),
            Expr::Floor { .. } => self.mark("floor", expr),
            Expr::Extract { .. } => self.mark("extract", expr),
            Expr::Substring { .. } => self.mark("substring", expr),
            Expr::CompoundFieldAccess { .. } => self.mark("subscript", expr),
            Expr::Cast { kind: CastKind::TryCast | CastKind::SafeCast, .. }
            | Expr::Between { .. }
            | Expr::InList { .. }
            | Expr::InSubquery { .. }
            | Expr::Case { .. }
            | Expr::IsDistinctFrom(..)
            | Expr::IsNotDistinctFrom(..) => self.mark("", expr),
            _ => expr,
        })
    }

    fn cast(&self, operand: Expr, to: DataType) -> Result<Expr> {
        if let DataType::JSON | DataType::JSONB = to {
            return self.call(&to.to_string().to_ascii_lowercase(), vec![operand]);
        }
        let cast = |data_type| Expr::Cast {
            kind: CastKind::Cast,
            expr: Box::new(operand),
            data_type,
            array: false,
            format: None,
        };
        Ok(match to {
            DataType::Float(ExactNumberInfo::None | ExactNumberInfo::Precision(25..)) => {
                self.mark("", cast(DataType::Float8))
            }
            DataType::Numeric(ExactNumberInfo::None) | DataType::Decimal(ExactNumberInfo::None) => {
                self.mark("numeric", cast(to))
            }
            DataType::Array(_) if ["NUMERIC[]", "DECIMAL[]"].contains(&&*to.to_string()) => {
                self.mark("numeric", cast(to))
            }
            DataType::Varchar(limit) | DataType::CharacterVarying(limit) => {
                let text = self.mark("", cast(DataType::Text));
                let Some(CharacterLength::IntegerLength { length, .. }) = limit else { return Ok(text) };
                function("left", vec![text, number(length)])?
            }
            DataType::Char(_) | DataType::Character(_) => return not_impl_err!("{to} is not supported: use varchar"),
            DataType::Timestamp(Some(places), _) => {
                self.call("precision", vec![self.mark("", cast(to)), number(places)])?
            }
            _ => self.mark("", cast(to)),
        })
    }

    fn operator(&self, left: Expr, operator: Op, right: Expr) -> Result<Expr> {
        Ok(match operator {
            Op::Eq | Op::NotEq | Op::Lt | Op::LtEq | Op::Gt | Op::GtEq => match (fields_of(&left), fields_of(&right)) {
                (Some(left), Some(right)) if left.len() == right.len() => self.compare_rows(&left, &operator, &right),
                _ => self.mark("", binary(left, operator, right)),
            },
            Op::Plus
            | Op::Minus
            | Op::Multiply
            | Op::Divide
            | Op::Modulo
            | Op::PGBitwiseShiftLeft
            | Op::PGBitwiseShiftRight => self.mark("", binary(left, operator, right)),
            Op::StringConcat => self.mark("||", binary(left, operator, right)),
            Op::PGRegexMatch | Op::PGRegexIMatch | Op::PGRegexNotMatch | Op::PGRegexNotIMatch => {
                binary(left, operator, self.call("regex", vec![right])?)
            }
            Op::PGExp => self.call("power", vec![left, right])?,
            Op::PGOverlap => self.call("&&", vec![left, right])?,
            Op::AtArrow => self.call("@>", vec![left, right])?,
            Op::ArrowAt => self.call("@>", vec![right, left])?,
            _ => binary(left, operator, right),
        })
    }

    /// Compares field by field, so that NULL is unknown. Halving keeps the result shallow.
    fn compare_rows(&self, left: &[Expr], operator: &Op, right: &[Expr]) -> Expr {
        if left.len() <= 1 {
            let only = |row: &[Expr]| row.first().cloned().unwrap_or_else(|| number(0));
            return self.mark("", binary(only(left), operator.clone(), only(right)));
        }
        let half = left.len() / 2;
        let head = |operator| self.compare_rows(&left[..half], &operator, &right[..half]);
        let tail = self.compare_rows(&left[half..], operator, &right[half..]);
        match operator {
            Op::Eq => binary(head(Op::Eq), Op::And, tail),
            Op::NotEq => binary(head(Op::NotEq), Op::Or, tail),
            Op::Lt | Op::LtEq => binary(head(Op::Lt), Op::Or, binary(head(Op::Eq), Op::And, tail)),
            _ => binary(head(Op::Gt), Op::Or, binary(head(Op::Eq), Op::And, tail)),
        }
    }
}

impl VisitorMut for Translator<'_> {
    type Break = DataFusionError;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Self::Break> {
        flow(self.query(query))
    }

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<Self::Break> {
        windows::write_out(select);
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        flow(check_operands(expr))
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Self::Break> {
        flow(self.expression(take(expr)).map(|translated| *expr = translated))
    }

    fn post_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<Self::Break> {
        flow(self.table(table))
    }
}

/// Splits a text into tokens, with `IS NULL` for `ISNULL`, which the parser would take for an alias.
pub(crate) fn tokens(sql: &str) -> Result<Vec<TokenWithSpan>> {
    let is = |token: &Token, name: &str| matches!(token, Token::Word(word) if word.quote_style.is_none() && word.value.eq_ignore_ascii_case(name));
    let (mut tokens, mut expects_name) = (Vec::new(), true);
    for one in Tokenizer::new(&PostgreSqlDialect {}, sql).tokenize_with_location().map_err(ParserError::from)? {
        let is_operator = !expects_name && is(&one.token, "isnull");
        if !matches!(one.token, Token::Whitespace(_)) {
            expects_name = one.token == Token::Period || is(&one.token, "as");
        }
        match is_operator {
            true => tokens.extend(["IS", "NULL"].map(|word| TokenWithSpan::new(Token::make_keyword(word), one.span))),
            false => tokens.push(one),
        }
    }
    Ok(tokens)
}

/// Gives the columns of a query their names, and returns their expressions, unless it has a `*`.
fn written_columns(body: &mut SetExpr) -> Option<Vec<&mut Expr>> {
    match body {
        SetExpr::Values(values) => Some(values.rows.iter_mut().flat_map(|row| row.iter_mut()).collect()),
        SetExpr::Select(select) if select.projection.iter().all(|item| names::of_item(item).is_some()) => {
            select.projection.iter_mut().map(names::aliased).collect()
        }
        _ => None,
    }
}

/// Applies the rules that need the operands as they were written.
fn check_operands(expr: &mut Expr) -> Result<()> {
    let ignores_case = match expr {
        // No column is a bit string, so one that is compared with a column stands for bytes.
        Expr::BinaryOp { left, op: Op::Eq | Op::NotEq, right } if column_name(left).is_some() => {
            if let Expr::Value(value) = &**right
                && let Value::HexStringLiteral(digits) = &value.value
            {
                **right = template("_0::bytea", vec![quoted(&format!("\\x{digits}"))])?;
            }
            false
        }
        Expr::Function(call) => ["upper", "lower", "initcap"].contains(&&*unqualified(&call.name)),
        _ => {
            matches!(expr, Expr::ILike { .. } | Expr::BinaryOp { op: Op::PGRegexIMatch | Op::PGRegexNotIMatch, .. })
        }
    };
    let collation =
        |part: &Expr| if let Expr::Collate { .. } = part { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    if ignores_case && visit_expressions(expr, collation).is_break() {
        return not_impl_err!("COLLATE cannot change which letters have a case: leave it out");
    }
    Ok(())
}

/// The parser lets the last operand of `IS DISTINCT FROM` extend over `AND` and `OR`, and that of `-` over `^`. This
/// moves such an operator up by one level, so it must be applied from the leaves to the root.
fn correct_precedence(expr: &mut Expr) {
    let (last, looser): (_, &[Op]) = match expr {
        Expr::IsDistinctFrom(_, last)
        | Expr::IsNotDistinctFrom(_, last)
        | Expr::UnaryOp { op: UnaryOperator::Not, expr: last } => (last, &[Op::And, Op::Or]),
        Expr::BinaryOp { op: Op::And, right, .. } => (right, &[Op::Or]),
        Expr::UnaryOp { op: UnaryOperator::Minus, expr: last } => (last, &[Op::PGExp]),
        _ => return,
    };
    match take(last) {
        Expr::BinaryOp { left, op, right } if looser.contains(&op) => {
            *last = left;
            correct_precedence(expr);
            *expr = binary(take(expr), op, *right);
        }
        other => **last = other,
    }
}

/// Writes a number without a sign with a point instead of its exponent.
pub(super) fn without_exponent(number: &str, max_exponent: u16) -> Option<String> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let exponent = exponent.parse::<i16>().ok().filter(|exponent| exponent.unsigned_abs() <= max_exponent)?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let (digits, point) = (format!("{whole}{fraction}"), whole.len() as isize + isize::from(exponent));
    let mut plain = "0".repeat(point.min(0).unsigned_abs()) + &digits;
    let point = point.max(0).unsigned_abs();
    plain += &"0".repeat(point.saturating_sub(plain.len()));
    plain.insert(point, '.');
    Some(plain)
}

/// Returns the fields of `(a, b)` or `ROW(a, b)`, if it has any.
fn fields_of(row: &Expr) -> Option<Vec<Expr>> {
    let fields = match row {
        Expr::Nested(inner) => return fields_of(inner),
        Expr::Tuple(fields) => fields.clone(),
        Expr::Function(call) if unqualified(&call.name) == "row" => {
            let field = |argument: &FunctionArgExpr| {
                if let FunctionArgExpr::Expr(field) = argument { Some(field.clone()) } else { None }
            };
            unnamed(&call.args).map(field).collect::<Option<_>>()?
        }
        _ => return None,
    };
    Some(fields).filter(|fields| !fields.is_empty())
}

/// Tests each of at least one field. Halving keeps the result shallow.
fn all_of(mut fields: Vec<Expr>, test: fn(Box<Expr>) -> Expr) -> Expr {
    if fields.len() == 1 {
        return test(Box::new(fields.remove(0)));
    }
    let tail = fields.split_off(fields.len() / 2);
    binary(all_of(fields, test), Op::And, all_of(tail, test))
}

fn takes_whole_rows(arguments: &FunctionArguments) -> bool {
    unnamed(arguments).any(|argument| matches!(argument, FunctionArgExpr::QualifiedWildcard(_)))
}

fn unnamed(arguments: &FunctionArguments) -> impl Iterator<Item = &FunctionArgExpr> {
    let all = if let FunctionArguments::List(list) = arguments { &list.args[..] } else { &[] };
    all.iter().filter_map(|argument| if let FunctionArg::Unnamed(value) = argument { Some(value) } else { None })
}

fn has_column(expr: &Expr) -> bool {
    visit_expressions(expr, |part| column_name(part).map_or(ControlFlow::Continue(()), ControlFlow::Break)).is_break()
}

/// Returns the negation of a comparison.
fn opposite(operator: &Op) -> Option<Op> {
    let pairs = [(Op::NotEq, Op::Eq), (Op::Lt, Op::GtEq), (Op::LtEq, Op::Gt)];
    pairs
        .into_iter()
        .find_map(|(one, other)| if one == *operator { Some(other) } else { (other == *operator).then_some(one) })
}

/// The column of a table function has the name of the table.
fn name_only_column(alias: &mut Option<TableAlias>, function: &str) {
    let alias =
        alias.get_or_insert(TableAlias { explicit: true, name: function.into(), columns: Vec::new(), at: None });
    if alias.columns.is_empty() {
        alias.columns.push(TableAliasColumnDef { name: alias.name.clone(), data_type: None });
    }
}

/// Returns the items of `ARRAY[…]` if it has any.
fn items(expr: &Expr) -> Option<Vec<Expr>> {
    match expr {
        Expr::Array(array) => Some(array.elem.clone()).filter(|items| !items.is_empty()),
        Expr::BinaryOp { left, op: Op::Custom(rule), .. } if rule.starts_with(MARKER) => items(left),
        _ => None,
    }
}

pub(super) fn column_name(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Identifier(name) => Some(folded(name)),
        Expr::CompoundIdentifier(names) => names.last().map(folded),
        _ => None,
    }
}

pub(super) fn flow(outcome: Result<()>) -> ControlFlow<DataFusionError> {
    outcome.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

pub(super) fn parser(sql: &str) -> Result<Parser<'static>> {
    Ok(Parser::new(&PostgreSqlDialect {}).try_with_sql(sql)?)
}

/// Parses an expression in which `_0`, `_1` and so on each stand once for an operand.
pub(super) fn template(sql: &str, mut operands: Vec<Expr>) -> Result<Expr> {
    let mut whole = parser(sql)?.parse_expr()?;
    let _: ControlFlow<()> = visit_expressions_mut(&mut whole, |expr| {
        let index = column_name(expr).and_then(|name| name.strip_prefix('_')?.parse::<usize>().ok());
        if let Some(operand) = index.and_then(|index| operands.get_mut(index)) {
            *expr = take(operand);
        }
        ControlFlow::Continue(())
    });
    Ok(whole)
}

fn select_from(columns: &str, relation: TableFactor) -> Result<Box<Query>> {
    let mut query = parser(&format!("SELECT {columns}"))?.parse_query()?;
    if let SetExpr::Select(select) = &mut *query.body {
        select.from.push(TableWithJoins { relation, joins: Vec::new() });
    }
    Ok(query)
}

fn over_subquery(columns: &str, subquery: Box<Query>, alias: Option<TableAlias>) -> Result<Expr> {
    select_from(columns, TableFactor::Derived { lateral: false, subquery, alias, sample: None }).map(Expr::Subquery)
}

fn function(name: &str, arguments: Vec<Expr>) -> Result<Expr> {
    let places: Vec<String> = (0..arguments.len()).map(|index| format!("_{index}")).collect();
    template(&format!("\"{name}\"({})", places.join(", ")), arguments)
}

fn binary(left: Expr, op: Op, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op, right: Box::new(right) }
}

fn text_of(expr: &Expr) -> Option<&str> {
    let Expr::Value(value) = expr else { return None };
    if let Value::SingleQuotedString(text) = &value.value { Some(text) } else { None }
}

fn quoted(text: &str) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_owned()))
}

fn number(value: u64) -> Expr {
    Expr::value(Value::Number(value.to_string(), false))
}

fn take(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(Value::Null))
}
