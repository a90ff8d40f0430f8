//! Finds the tables that an SQL statement reads, for its audit record, which must not contain the statement's values.
//!
//! This is no SQL parser: it skips literals and comments, and takes the names that follow `FROM` and `JOIN`.

/// Bounds the record.
const MAX_TABLES: usize = 200;

/// The keywords after which a comma separates no tables.
const OTHER_CLAUSES: [&str; 9] = ["select", "with", "values", "where", "group", "having", "window", "order", "limit"];

/// Where a token is, within its parentheses.
#[derive(Clone, Copy, PartialEq)]
enum Clause {
    /// `FROM` separates arguments here, as in `extract(hour FROM t)`.
    Expression,
    Query,
    From,
}

enum Token<'a> {
    /// A keyword or a name, with its quotes and dots.
    Name(&'a str),
    Symbol(char),
    Literal,
    /// White space or a comment.
    Blank,
}

/// Returns each name once, as it is written. Names of subqueries and table functions are among them.
pub(crate) fn named_in(mut sql: &str) -> Vec<&str> {
    let (mut tables, mut outer) = (Vec::new(), Vec::new());
    let (mut clause, mut is_table_next, mut previous) = (Clause::Query, false, "");
    while tables.len() < MAX_TABLES
        && let Some((token, length)) = next_token(sql)
    {
        sql = &sql[length..];
        is_table_next = match token {
            Token::Blank => is_table_next,
            Token::Symbol('(') => {
                outer.push(clause);
                clause = if is_table_next { Clause::From } else { Clause::Expression };
                is_table_next
            }
            Token::Symbol(')') => {
                clause = outer.pop().unwrap_or(Clause::Query);
                false
            }
            Token::Symbol(symbol) => symbol == ',' && clause == Clause::From,
            Token::Literal => false,
            Token::Name(name) => {
                let is = |keyword: &str| name.eq_ignore_ascii_case(keyword);
                let follows_distinct = std::mem::replace(&mut previous, name).eq_ignore_ascii_case("distinct");
                if is("from") && clause != Clause::Expression && !follows_distinct {
                    clause = Clause::From;
                    true
                } else if OTHER_CLAUSES.into_iter().any(is) {
                    clause = Clause::Query;
                    false
                } else if is("join") || is("lateral") {
                    true
                } else {
                    if is_table_next && !tables.contains(&name) {
                        tables.push(name);
                    }
                    false
                }
            }
        };
    }
    tables
}

/// Returns the first token and its length in bytes. One that is not closed extends to the end.
fn next_token(sql: &str) -> Option<(Token<'_>, usize)> {
    let through = |start: usize, end: &str| sql[start..].find(end).map_or(sql.len(), |at| start + at + end.len());
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let word_end = |start: usize| sql[start..].find(|character| !is_word(character)).map_or(sql.len(), |at| start + at);
    let first = sql.chars().next()?;
    Some(match sql.as_bytes() {
        [b'-', b'-', ..] => (Token::Blank, through(2, "\n")),
        [b'/', b'*', ..] => (Token::Blank, through(2, "*/")),
        // A doubled quote ends one literal and begins the next.
        [b'\'', ..] => (Token::Literal, through(1, "'")),
        [b'e' | b'E', b'\'', rest @ ..] => {
            let mut is_escaped = false;
            let end = rest.iter().position(|byte| {
                let is_end = *byte == b'\'' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                is_end
            });
            (Token::Literal, end.map_or(sql.len(), |at| at + 3))
        }
        [b'$', ..] if sql[word_end(1)..].starts_with('$') => {
            let tag = &sql[..=word_end(1)];
            (Token::Literal, through(tag.len(), tag))
        }
        [b'0'..=b'9', ..] => (Token::Literal, word_end(0)),
        _ if first == '"' || is_word(first) => {
            let mut end = 0;
            loop {
                end = match sql[end..].chars().next() {
                    Some('"') => through(end + 1, "\""),
                    _ => word_end(end),
                };
                if !sql[end..].starts_with('.') {
                    break (Token::Name(&sql[..end]), end);
                }
                end += 1;
            }
        }
        _ if first.is_whitespace() => (Token::Blank, first.len_utf8()),
        _ => (Token::Symbol(first), first.len_utf8()),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tables_are_found_and_values_are_not() {
        for (sql, expected) in [
            ("SHOW TABLES", ""),
            (r#"select a, b from "public/default"."in" where c = 'x' order by a, b"#, r#""public/default"."in""#),
            (
                "SELECT * FROM a x, b JOIN c ON f(x.i, j) = 1, (SELECT k, l FROM d), (ü JOIN a USING (m, n))",
                "a b c d ü",
            ),
            ("SELECT extract(hour FROM t), (SELECT 1 FROM a) FROM b WHERE c IS DISTINCT FROM d", "a b"),
            ("SELECT 'it''s from x', E'\\' from x', $$ from x $$, $t$ $$ from x $t$, $1 FROM a", "a"),
            ("SELECT 1 -- from x\n /* from x */ FROM/**/a WHERE b = 'from x", "a"),
            ("SELECT * FROM (VALUES (1, \"x\"), (2, 'y')), 'z', 12", ""),
        ] {
            assert_eq!(named_in(sql).join(" "), expected, "{sql}");
        }
    }

    proptest! {
        #[test]
        fn the_text_of_a_literal_changes_nothing(text in "(from|join|[ ,.'\"$()*/\\\\üe1\n-]){0,20}") {
            crate::fuzz::sql_tables(text.as_bytes());
            let sql = format!("SELECT '{}' FROM t", text.replace('\'', "''"));
            prop_assert_eq!(named_in(&sql), ["t"]);
        }
    }
}
