//! The measurements of a run, and the Markdown table that compares runs.

use std::time::Duration;

use super::plot::Timeline;

/// The measurements of one run.
#[derive(Debug, Clone, Default)]
pub(crate) struct Figures {
    values: Vec<(Column, f64)>,
    pub(crate) timeline: Option<Timeline>,
}

/// All rounds of one case on one server.
pub(crate) struct Row {
    pub(crate) case: String,
    pub(crate) server: String,
    pub(crate) runs: Vec<Figures>,
}

/// The reference that the ratios of a table use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RatioReference {
    /// The first server's value for this case, divided by this row's value.
    FirstServer,
    /// This row's value, divided by the value of this server's first case.
    FirstCase,
}

/// A column of the result table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Column {
    title: &'static str,
    /// Whether the column also shows a ratio to the reference row.
    is_compared: bool,
}

impl Figures {
    /// Adds a value that is shown without a ratio.
    pub(crate) fn show(&mut self, title: &'static str, value: f64) {
        self.values.push((Column { title, is_compared: false }, value));
    }

    /// Adds a value that is shown with a ratio.
    pub(crate) fn compare(&mut self, title: &'static str, value: f64) {
        self.values.push((Column { title, is_compared: true }, value));
    }

    /// Adds the share of the CPU time that JIT compilers took, if any ran.
    pub(crate) fn show_jit(&mut self, jit: Duration, cpu: Duration) {
        if !jit.is_zero() {
            self.show("JIT %", 100.0 * jit.div_duration_f64(cpu));
        }
    }

    /// Adds the disk reads for each MB, if the device's count is known before and after.
    pub(crate) fn show_reads(&mut self, before: Option<u64>, after: Option<u64>, megabytes: f64) {
        if let Some((before, after)) = before.zip(after) {
            self.compare("reads/MB", (after - before) as f64 / megabytes);
        }
    }

    pub(crate) fn value(&self, title: &str) -> Option<f64> {
        self.values.iter().find(|(column, _)| column.title == title).map(|(_, value)| *value)
    }

    /// Formats a one-line progress summary.
    pub(crate) fn line(&self) -> String {
        let values = self.values.iter().map(|(column, value)| format!("{} {}", column.title, number(*value)));
        values.collect::<Vec<_>>().join(", ")
    }
}

impl Row {
    /// Returns the median of the column `title` over the rounds.
    pub(crate) fn median(&self, title: &str) -> f64 {
        median(self.runs.iter().filter_map(|run| run.value(title)).collect())
    }

    fn values(&self, column: Column) -> Vec<f64> {
        let all = self.runs.iter().flat_map(|run| &run.values);
        all.filter(|(of, _)| of.title == column.title).map(|(_, value)| *value).collect()
    }

    /// Formats the median and, after several rounds, the lowest and the highest value.
    fn cell(&self, column: Column) -> String {
        let mut values = self.values(column);
        values.sort_by(f64::total_cmp);
        let middle = median(values.clone());
        match values[..] {
            [least, .., most] => format!("{} ({}–{})", number(middle), number(least), number(most)),
            _ => number(middle),
        }
    }
}

/// Formats a Markdown table with every column that any run has.
pub(crate) fn table(rows: &[&Row], versus: RatioReference) -> String {
    let mut columns: Vec<Column> = Vec::new();
    for (column, _) in rows.iter().flat_map(|row| &row.runs).flat_map(|run| &run.values) {
        match columns.iter_mut().find(|known| known.title == column.title) {
            Some(known) => known.is_compared |= column.is_compared,
            None => columns.push(*column),
        }
    }
    let mut printed: Vec<(String, Vec<String>)> = Vec::new();
    for column in columns {
        printed.push((column.title.to_owned(), rows.iter().map(|row| row.cell(column)).collect()));
        let ratios: Vec<_> = (0..rows.len()).map(|index| ratio(&rows[..index], rows[index], column, versus)).collect();
        if column.is_compared && ratios.iter().any(Option::is_some) {
            let title = match versus {
                RatioReference::FirstServer => "first ÷ this",
                RatioReference::FirstCase => "this ÷ first",
            };
            printed
                .push((title.to_owned(), ratios.iter().map(|ratio| ratio.map(number).unwrap_or_default()).collect()));
        }
    }
    let mut text = String::from("| case | server |");
    printed.iter().for_each(|(title, _)| text += &format!(" {title} |"));
    text += &format!("\n|---|---|{}", "--:|".repeat(printed.len()));
    for (index, row) in rows.iter().enumerate() {
        text += &format!("\n| {} | {} |", row.case, row.server);
        printed.iter().for_each(|(_, cells)| text += &format!(" {} |", cells[index]));
    }
    text
}

/// Returns the median: the mean of the two middle values for an even count, and NaN for no values.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let half = values.len() / 2;
    match (values.get(half), values.len() % 2) {
        (None, _) => f64::NAN,
        (Some(middle), 1) => *middle,
        (Some(upper), _) => (values[half - 1] + upper) / 2.0,
    }
}

pub(crate) fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

fn ratio(above: &[&Row], row: &Row, column: Column, versus: RatioReference) -> Option<f64> {
    let of = |row: &Row| median(row.values(column));
    Some(match versus {
        RatioReference::FirstServer => of(above.iter().find(|first| first.case == row.case)?) / of(row),
        RatioReference::FirstCase => of(row) / of(above.iter().find(|first| first.server == row.server)?),
    })
}

/// Formats a number with about three significant digits.
pub(crate) fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].iter().filter(|limit| value.abs() < **limit).count();
    if value.is_finite() { format!("{value:.decimals$}") } else { "–".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn tables_have_ranges_and_ratios() {
        let row = |case: &str, server: &str, values: &[f64]| {
            let mut runs = vec![Figures::default(); values.len()];
            runs.iter_mut().zip(values).for_each(|(run, value)| run.compare("CPU", *value));
            Row { case: case.to_owned(), server: server.to_owned(), runs }
        };
        let rows =
            [&row("x", "a", &[11.0, 9.0]), &row("x", "b", &[200.0]), &row("y", "a", &[15.0]), &row("y", "b", &[])];
        let check = |versus, expected: [&str; 4]| {
            assert_eq!(table(&rows, versus).lines().skip(2).collect::<Vec<_>>(), expected)
        };
        check(
            RatioReference::FirstServer,
            ["| x | a | 10.0 (9.00–11.0) |  |", "| x | b | 200 | 0.050 |", "| y | a | 15.0 |  |", "| y | b | – | – |"],
        );
        check(
            RatioReference::FirstCase,
            ["| x | a | 10.0 (9.00–11.0) |  |", "| x | b | 200 |  |", "| y | a | 15.0 | 1.50 |", "| y | b | – | – |"],
        );
        assert_eq!(
            table(&rows[1..2], RatioReference::FirstServer),
            "| case | server | CPU |\n|---|---|--:|\n| x | b | 200 |"
        );
    }
}
