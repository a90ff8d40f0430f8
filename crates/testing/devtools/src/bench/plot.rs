//! Draws SVG images: publish latency over time or by percentile, and bars that compare servers.

use std::ops::Range;

use super::figures::number;

/// The worst latency in each time slot of a run. Times are in microseconds since the start of the measurement.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timeline {
    /// For each slot, the highest latency of a message that was due in it, or 0 if none was due.
    worst_us: Vec<u64>,
    /// The period in which a disturbance, such as an unload or a compaction, was running.
    pub(crate) disturbed_us: Option<Range<u64>>,
}

const SLOT_US: u64 = 50_000;
const COLOURS: [&str; 8] = ["#1f5fbf", "#777777", "#c8501e", "#2a8a4a", "#8a3fa8", "#a88a00", "#008a9a", "#c02060"];
/// The drawing area, in pixels. The logarithmic y axis spans five powers of ten, starting at 0.1 ms.
const LEFT: f64 = 60.0;
const WIDTH: f64 = 560.0;
const TOP: f64 = 30.0;
const HEIGHT: f64 = 150.0;

/// The layout of [`bars`], in pixels: the servers' names, and then three panels in each row.
const NAMES_WIDTH: usize = 160;
const PANEL_WIDTH: usize = 230;
const PANELS_IN_ROW: usize = 3;
const LONGEST_BAR: f64 = 170.0;
const BAR_STEP: usize = 20;

impl Timeline {
    pub(crate) fn record(&mut self, span_us: Range<u64>) {
        let slot = (span_us.start / SLOT_US) as usize;
        if self.worst_us.len() <= slot {
            self.worst_us.resize(slot + 1, 0);
        }
        self.worst_us[slot] = self.worst_us[slot].max(span_us.end - span_us.start);
    }
}

/// Draws one line per server and shades the period of its disturbance.
pub(crate) fn svg(title: &str, lines: &[(&str, &Timeline)]) -> String {
    let length_us = lines.iter().map(|(_, line)| line.worst_us.len() as u64).fold(1, u64::max) * SLOT_US;
    let x = |at_us: u64| (LEFT + WIDTH * at_us.min(length_us) as f64 / length_us as f64).round();
    let mut parts = frame(&format!("{title}: slowest publish of every 50 ms"));
    for second in (0..=length_us / 1_000_000).step_by(length_us.div_ceil(10_000_000) as usize) {
        parts.push(format!("<text x='{}' y='195' text-anchor='middle'>{second} s</text>", x(second * 1_000_000)));
    }
    for (index, ((label, line), colour)) in lines.iter().zip(COLOURS.iter().cycle()).enumerate() {
        if let Some(span) = &line.disturbed_us {
            let (from, to) = (x(span.start), x(span.end) + 1.0);
            parts.push(format!("<path d='M{from} {TOP}H{to}v{HEIGHT}H{from}' fill='{colour}' opacity='0.12'/>"));
        }
        let slots = (0..).zip(&line.worst_us).filter(|(_, worst)| **worst > 0);
        let points: Vec<String> = slots.map(|(slot, worst)| format!("{},{}", x(slot * SLOT_US), y(*worst))).collect();
        parts.push(curve(index, label, &points));
    }
    parts.join("\n") + "\n</svg>\n"
}

/// Draws one line per server through its latencies in milliseconds, from the median to the maximum.
pub(crate) fn percentiles(title: &str, lines: &[(&str, [f64; 5])]) -> String {
    let x = |index: usize| LEFT + WIDTH * (index as f64 + 0.5) / 5.0;
    let mut parts = frame(&format!("{title}: publish latency by percentile"));
    for (index, label) in ["p50", "p99", "p99.9", "p99.99", "max"].iter().enumerate() {
        parts.push(format!("<text x='{}' y='195' text-anchor='middle'>{label}</text>", x(index)));
    }
    for (index, (label, latencies)) in lines.iter().enumerate() {
        let point = |(column, ms): (usize, &f64)| format!("{},{}", x(column), y((ms * 1e3) as u64));
        parts.push(curve(index, label, &latencies.iter().enumerate().map(point).collect::<Vec<_>>()));
    }
    parts.join("\n") + "\n</svg>\n"
}

/// Draws a panel for each title, with a bar for each of the `servers`. Every scale is linear and begins at zero.
pub(crate) fn bars(servers: &[&str], panels: &[(&str, Vec<f64>)]) -> String {
    let row_height = BAR_STEP * (servers.len() + 2);
    let rows = panels.len().div_ceil(PANELS_IN_ROW);
    let mut parts = background(NAMES_WIDTH + PANELS_IN_ROW * PANEL_WIDTH, rows * row_height);
    for (index, (title, values)) in panels.iter().enumerate() {
        let (row, column) = (index / PANELS_IN_ROW, index % PANELS_IN_ROW);
        let (left, top) = (NAMES_WIDTH + column * PANEL_WIDTH, row * row_height + BAR_STEP);
        parts.push(format!("<text x='{left}' y='{top}' font-weight='bold'>{}</text>", escaped(title)));
        let highest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
        for (line, (server, value)) in (1..).zip(servers.iter().zip(values)) {
            let (y, length) = (top + line * BAR_STEP, (LONGEST_BAR * value / highest).round() as usize);
            if column == 0 {
                parts.push(format!("<text x='{}' y='{y}' text-anchor='end'>{}</text>", left - 8, escaped(server)));
            }
            let colour = COLOURS[usize::from(!server.starts_with("Hulse"))];
            parts.push(format!("<rect x='{left}' y='{}' width='{length}' height='14' fill='{colour}'/>", y - 11));
            parts.push(format!("<text x='{}' y='{y}'>{}</text>", left + length + 4, number(*value)));
        }
    }
    parts.join("\n") + "\n</svg>\n"
}

fn background(width: usize, height: usize) -> Vec<String> {
    let size = format!("width='{width}' height='{height}'");
    vec![
        format!("<svg xmlns='http://www.w3.org/2000/svg' {size} font-family='sans-serif' font-size='11'>"),
        format!("<rect {size} fill='white'/>"),
    ]
}

/// Returns the start of a plot of latency: its background, title and latency axis.
fn frame(title: &str) -> Vec<String> {
    let mut parts = background(640, 250);
    parts.push(format!("<text x='{LEFT}' y='18'>{}</text>", escaped(title)));
    for (power, label) in (2..).zip(["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"]) {
        let y = y(10_u64.pow(power));
        parts.push(format!("<path d='M{LEFT} {y}h{WIDTH}' stroke='#ddd'/>"));
        parts.push(format!("<text x='54' y='{}' text-anchor='end'>{label}</text>", y + 4.0));
    }
    parts
}

/// Draws the line with the number `index`, and its entry in the legend.
fn curve(index: usize, label: &str, points: &[String]) -> String {
    let (colour, left) = (COLOURS[index % COLOURS.len()], LEFT + 190.0 * (index % 3) as f64);
    let top = 212 + 14 * (index / 3);
    format!(
        "<polyline points='{}' fill='none' stroke='{colour}'/>\n<text x='{left}' y='{top}' fill='{colour}'>{}</text>",
        points.join(" "),
        escaped(label)
    )
}

fn y(took_us: u64) -> f64 {
    let share = ((took_us as f64).log10() - 2.0) / 5.0;
    (TOP + HEIGHT * (1.0 - share.clamp(0.0, 1.0))).round()
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_percentile_has_its_column() {
        let drawn = percentiles("case", &[("a", [0.1, 1.0, 10.0, 100.0, 1000.0])]);
        assert!(drawn.contains("points='116,180 228,150 340,120 452,90 564,60'"), "{drawn}");
    }

    #[test]
    fn bars_are_proportional_and_a_failed_server_has_none() {
        let drawn = bars(&["Hulse", "b", "c"], &[("title", vec![5.0, 10.0, f64::NAN])]);
        let lengths = drawn.lines().filter_map(|line| line.split_once("' height='14'")?.0.rsplit('\'').next());
        assert_eq!(Vec::from_iter(lengths), ["85", "170", "0"]);
        assert!(drawn.contains(">5.00<") && drawn.contains(">–<"), "{drawn}");
    }

    #[test]
    fn the_worst_of_each_slot_is_drawn_where_it_was_due() {
        let mut line = Timeline::default();
        [0..1000, 10..20, 150_000..1_150_000].into_iter().for_each(|span| line.record(span));
        let drawn = svg("case", &[("a<b", &line)]);
        assert!(drawn.contains("points='60,150 480,60'") && drawn.contains("a&lt;b"), "{drawn}");
    }
}
