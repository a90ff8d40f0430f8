//! Writes Prometheus's text format.
//!
//! The encoder of the `prometheus` crate is not used, because it needs all series of a page in memory as objects, and
//! a broker's page can have millions.

use std::fmt::{self, Write as _};

use prometheus::proto::MetricType;

/// One value of a metric. Samples with the same name must be adjacent.
#[derive(Clone, Debug)]
pub struct Sample {
    pub name: &'static str,
    /// The Prometheus metric type: `gauge`, `counter` or `summary`. It is empty for the sum and count of a summary.
    pub kind: &'static str,
    pub labels: Vec<(&'static str, String)>,
    pub value: f64,
}

impl Sample {
    /// Returns a gauge without labels.
    pub fn gauge(name: &'static str, value: u64) -> Self {
        Self { name, kind: "gauge", labels: Vec::new(), value: value as f64 }
    }

    /// Returns a counter without labels.
    pub fn counter(name: &'static str, value: u64) -> Self {
        Self { kind: "counter", ..Self::gauge(name, value) }
    }
}

/// A metric value.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    Whole(i64),
    Real(f64),
    /// Written with a decimal point even if it is whole, as BookKeeper does.
    Decimal(f64),
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Number::Whole(number) => number.fmt(f),
            Number::Real(number) => number.fmt(f),
            Number::Decimal(number) => write!(f, "{number:?}"),
        }
    }
}

impl From<u64> for Number {
    fn from(number: u64) -> Self {
        Number::Whole(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

impl From<u32> for Number {
    fn from(number: u32) -> Self {
        Number::Whole(i64::from(number))
    }
}

impl From<i64> for Number {
    fn from(number: i64) -> Self {
        Number::Whole(number)
    }
}

impl From<bool> for Number {
    fn from(is_set: bool) -> Self {
        Number::Whole(i64::from(is_set))
    }
}

impl From<f64> for Number {
    fn from(number: f64) -> Self {
        Number::Real(number)
    }
}

/// Labels that are escaped once and written in many lines.
#[derive(Clone, Debug, Default)]
pub struct Labels(Box<str>);

impl Labels {
    pub fn new(labels: &[(&str, &str)]) -> Self {
        let mut text = String::with_capacity(256);
        push_labels(&mut text, labels);
        Self(text.as_str().into())
    }
}

/// The part of a metrics page that has not been sent yet.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
    /// An opening brace and the labels that every line starts with, or nothing if there are none.
    opening: String,
}

impl Page {
    /// Creates a page on which every line has the labels `common`.
    pub fn new(common: &[(&str, &str)]) -> Self {
        Self { text: String::with_capacity(16 << 10), opening: Labels::new(common).0.replacen(',', "{", 1) }
    }

    /// Writes the `# TYPE` line that starts a *family*: all the values with one metric name.
    pub fn family(&mut self, name: &str, kind: &str) {
        self.text.extend(["# TYPE ", name, " ", kind, "\n"]);
    }

    pub fn value(&mut self, name: &str, labels: &[(&str, &str)], value: Number) {
        self.line(name, "", labels, value);
    }

    /// Writes one line, with the `more` labels after `labels`.
    pub fn value_with(&mut self, name: &str, labels: &Labels, more: &[(&str, &str)], value: Number) {
        self.line(name, &labels.0, more, value);
    }

    /// Writes samples, each family after its `# TYPE` line.
    pub fn samples(&mut self, samples: &[Sample]) {
        let mut family = "";
        for sample in samples {
            if !sample.kind.is_empty() && std::mem::replace(&mut family, sample.name) != sample.name {
                self.family(sample.name, sample.kind);
            }
            let labels: Vec<(&str, &str)> = sample.labels.iter().map(|(name, text)| (*name, text.as_str())).collect();
            self.value(sample.name, &labels, Number::Real(sample.value));
        }
    }

    /// Writes one series of a histogram. `buckets` has each finite upper bound with the number of values up to it.
    pub fn histogram(
        &mut self,
        name: &str,
        labels: &Labels,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        count: u64,
        sum: f64,
    ) {
        let bucket = format!("{name}_bucket");
        for (bound, up_to) in buckets {
            self.value_with(&bucket, labels, &[("le", &format!("{bound:?}"))], up_to.into());
        }
        self.value_with(&bucket, labels, &[("le", "+Inf")], count.into());
        self.value_with(&format!("{name}_count"), labels, &[], count.into());
        self.value_with(&format!("{name}_sum"), labels, &[], sum.into());
    }

    /// Writes the histograms in the registry of this process.
    pub fn registered(&mut self) {
        for family in prometheus::gather().iter().filter(|family| family.get_field_type() == MetricType::HISTOGRAM) {
            self.family(family.name(), "histogram");
            for series in family.get_metric() {
                let labels: Vec<_> = series.get_label().iter().map(|label| (label.name(), label.value())).collect();
                let values = series.get_histogram();
                let buckets =
                    values.get_bucket().iter().map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
                let (count, sum) = (values.get_sample_count(), values.get_sample_sum());
                self.histogram(family.name(), &Labels::new(&labels), buckets, count, sum);
            }
        }
    }

    /// Appends the lines of a page that has other common labels.
    pub fn append(&mut self, lines: &str) {
        self.text.push_str(lines);
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Removes and returns the text, and makes room for `capacity` more bytes.
    pub fn take(&mut self, capacity: usize) -> String {
        std::mem::replace(&mut self.text, String::with_capacity(capacity))
    }

    pub fn into_text(self) -> String {
        self.text
    }

    /// A page may have millions of lines, so text is copied rather than formatted where possible.
    fn line(&mut self, name: &str, labels: &str, more: &[(&str, &str)], value: Number) {
        let text = &mut self.text;
        text.push_str(name);
        let first_label = text.len();
        text.push_str(&self.opening);
        text.push_str(labels);
        if !more.is_empty() {
            push_labels(text, more);
        }
        if text.len() > first_label {
            if self.opening.is_empty() {
                text.replace_range(first_label..=first_label, "{");
            }
            text.push('}');
        }
        match value {
            Number::Whole(0) | Number::Real(0.0) => text.push_str(" 0\n"),
            Number::Whole(whole) => {
                text.push_str(if whole < 0 { " -" } else { " " });
                push_digits(text, whole.unsigned_abs());
                text.push('\n');
            }
            Number::Real(_) | Number::Decimal(_) => _ = writeln!(text, " {value}"),
        }
    }
}

/// Appends a number several times faster than `write!` does for the small ones that most lines have.
fn push_digits(text: &mut String, number: u64) {
    if number >= 10 {
        push_digits(text, number / 10);
    }
    text.push(char::from(b'0' + (number % 10) as u8));
}

/// Appends the labels, each preceded by a comma. Backslashes, quotes and line feeds in values are escaped.
fn push_labels(text: &mut String, labels: &[(&str, &str)]) {
    for (label, value) in labels {
        text.push(',');
        text.push_str(label);
        text.push_str("=\"");
        // Without an early exit, the compiler checks many bytes at once.
        if value.bytes().fold(false, |found, byte| found | matches!(byte, b'\\' | b'"' | b'\n')) {
            text.push_str(&value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
        } else {
            text.push_str(value);
        }
        text.push('"');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_joined_in_order_and_their_values_stay_text() {
        let (topic, name) = (Labels::new(&[("topic", "t")]), [("name", "a\"b\\c\nd")]);
        let lines = |mut page: Page| {
            page.value("none", &[], 0_u64.into());
            page.value("one", &name, 1.5.into());
            page.value_with("two", &topic, &[("le", "1")], Number::Decimal(2.0));
            page.into_text()
        };
        assert_eq!(
            lines(Page::default()),
            "none 0\none{name=\"a\\\"b\\\\c\\nd\"} 1.5\ntwo{topic=\"t\",le=\"1\"} 2.0\n"
        );
        assert_eq!(
            lines(Page::new(&[("cluster", "c")])),
            "none{cluster=\"c\"} 0\none{cluster=\"c\",name=\"a\\\"b\\\\c\\nd\"} 1.5\ntwo{cluster=\"c\",topic=\"t\",le=\"1\"} 2.0\n"
        );
    }

    #[test]
    fn whole_numbers_are_written_as_usual() {
        for number in [i64::MIN, -10, -1, 0, 9, 10, 1_000_001, i64::MAX] {
            let mut page = Page::default();
            page.value("n", &[], number.into());
            assert_eq!(page.text(), format!("n {number}\n"));
        }
    }

    #[test]
    fn a_family_of_samples_has_one_type_line() {
        let mut page = Page::default();
        let of = |port: &str| Sample { labels: vec![("port", port.to_owned())], ..Sample::gauge("open", 1) };
        page.samples(&[of("a"), of("b"), Sample::counter("closed_total", 2)]);
        let expected =
            "# TYPE open gauge\nopen{port=\"a\"} 1\nopen{port=\"b\"} 1\n# TYPE closed_total counter\nclosed_total 2\n";
        assert_eq!(page.text(), expected);
    }
}
