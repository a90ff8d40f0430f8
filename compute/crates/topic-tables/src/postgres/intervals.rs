//! Reads and orders intervals as PostgreSQL does.

use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::DateTimeField::{self, Day, Hour, Minute, Month, Year};

use super::casts::{DURATION, INTERVAL};
use super::operators::{Scope, take};
use super::zone::Zone;

/// Gives each number of an interval its unit, which Arrow needs, and rounds where Arrow would cut.
pub(super) fn interval_in_words(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    let lacks_unit =
        |words: &[String]| words.last().is_some_and(|last| last.ends_with(|one: char| one.is_ascii_digit()));
    for word in text.to_ascii_lowercase().split_whitespace() {
        let (sign, digits) = word.strip_prefix('-').map_or(("", word.trim_start_matches('+')), |digits| ("-", digits));
        if word.contains(':') {
            words.extend(lacks_unit(&words).then(|| "days".to_owned()));
            // Only seconds have a fraction, so `1:30.5` has no hours.
            let skipped = usize::from(word.contains('.') && word.matches(':').count() == 1);
            for (count, unit) in digits.splitn(3, ':').zip(["hours", "minutes", "seconds"].into_iter().skip(skipped)) {
                words.extend([format!("{sign}{count}"), unit.to_owned()]);
            }
        } else {
            words.push(format!("{sign}{digits}"));
        }
    }
    words.extend(lacks_unit(&words).then(|| "seconds".to_owned()));
    for at in 1..words.len() {
        let Some((_, places)) = words[at - 1].split_once('.') else { continue };
        match words[at - 1].parse::<f64>() {
            Ok(years) if words[at].starts_with('y') => {
                // This is a little more than the whole months, to which Arrow cuts it.
                words[at - 1] = format!("{:.3}", ((years * 12.0).round_ties_even() + 0.1_f64.copysign(years)) / 12.0);
            }
            Ok(seconds) if words[at].starts_with('s') && places.len() > 6 => words[at - 1] = format!("{seconds:.6}"),
            _ => {}
        }
    }
    words.join(" ")
}

/// Returns the number of `interval '1.5' hour`, which has nothing smaller than its field.
pub(super) fn whole_count(text: &str, field: &DateTimeField) -> Option<String> {
    let count: f64 = text.trim().parse().ok()?;
    match field {
        Year => Some(((count * 12.0).round_ties_even() / 12.0).trunc().to_string()),
        Month | Day | Hour | Minute => Some(count.trunc().to_string()),
        _ => None,
    }
}

/// Arrow would compare the months first, then the days, and then the time.
pub(crate) fn with_intervals_sorted_by_length(plan: LogicalPlan) -> Result<LogicalPlan> {
    let correct = |node: LogicalPlan| {
        let LogicalPlan::Sort(mut sort) = node else { return Ok(Transformed::no(node)) };
        let scope = Scope { schema: sort.input.schema(), zone: Zone::default() };
        for key in &mut sort.expr {
            if scope.type_of(&key.expr).is_ok_and(|of| of == INTERVAL) {
                key.expr = scope.cast(take(&mut key.expr), &DURATION)?;
            }
        }
        Ok(Transformed::yes(LogicalPlan::Sort(sort)))
    };
    Ok(plan.transform_up_with_subqueries(correct)?.data)
}
