//! SVG charts for the run report: throughput, latency, leadership, operation timelines and
//! dependency cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::html::{escape, seconds};
use super::legend;
use super::tally::is_from_client;
use crate::check::finding::Anomaly;
use crate::history::files::{Fault, History};
use crate::history::op::{Op, Request};

const WIDTH: f64 = 960.0;
const LEFT: f64 = 60.0;
/// Minimum margin around the first anomaly in the timeline, in nanoseconds.
const MARGIN_NANOS: u64 = 20_000_000;
/// Maximum number of operations drawn in a timeline.
const DRAWN_MAX: usize = 600;
const SECOND: u64 = 1_000_000_000;
/// Row height and approximate character width of fault labels.
const MARK_HEIGHT: f64 = 15.0;
const LETTER_WIDTH: f64 = 6.2;

fn end_of(history: &History) -> u64 {
    history.ops.iter().map(|op| op.end).max().unwrap_or(0).max(1)
}

fn svg(height: f64, inside: &str) -> String {
    format!("<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\">{inside}</svg>")
}

fn x_of(time: u64, end: u64) -> f64 {
    LEFT + (WIDTH - LEFT - 10.0) * (time.min(end) as f64 / end as f64)
}

/// Draws a background band for each fault window, starting at `top`.
fn bands(history: &History, end: u64, top: f64, height: f64) -> String {
    let band = |fault: &Fault| {
        let (from, to) = (x_of(fault.start, end), x_of(fault.end, end));
        format!(
            "<rect x=\"{from:.1}\" y=\"{top}\" width=\"{:.1}\" height=\"{height}\" fill=\"{}\" opacity=\".45\"><title>{}</title></rect>",
            (to - from).max(1.0),
            legend::color(&fault.name),
            escape(&fault.name)
        )
    };
    history.faults.iter().map(band).collect()
}

/// Draws the fault labels from `top` down, with one row per colour. Returns the SVG and its bottom
/// edge.
fn marks(history: &History, end: u64, top: f64) -> (String, f64) {
    let mut rows: BTreeMap<&str, Vec<&Fault>> = BTreeMap::new();
    history.faults.iter().for_each(|fault| rows.entry(legend::color(&fault.name)).or_default().push(fault));
    let mut inside = String::new();
    for (row, (color, faults)) in rows.iter_mut().enumerate() {
        faults.sort_by_key(|fault| fault.start);
        let y = top + MARK_HEIGHT * row as f64;
        for (number, fault) in faults.iter().enumerate() {
            let (from, to) = (x_of(fault.start, end), x_of(fault.end, end));
            let next = faults.get(number + 1).map_or(WIDTH, |next| x_of(next.start, end));
            // A label may extend past its bar, up to the start of the next one.
            let fits = fault.name.len() as f64 * LETTER_WIDTH <= next - from;
            write!(
                inside,
                "<rect x=\"{from:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"{}\" fill=\"{color}\"><title>{}</title></rect>\
                 <text x=\"{:.1}\" y=\"{}\">{}</text>",
                (to - from).max(2.0),
                MARK_HEIGHT - 2.0,
                escape(&format!("{} on members {:?}: {}", fault.name, fault.nodes, fault.evidence)),
                from + 2.0,
                y + 10.0,
                if fits { escape(&fault.name) } else { String::new() }
            )
            .expect("a string");
        }
    }
    (inside, top + MARK_HEIGHT * rows.len() as f64)
}

/// The scale of a vertical axis.
#[derive(Clone, Copy)]
enum Axis {
    /// Linear, starting at zero.
    Linear,
    /// Base-10 logarithmic, so that both short and long latencies are readable.
    Logarithmic,
}

impl Axis {
    /// Returns ascending gridline values that enclose all `values`.
    fn lines(self, values: impl Iterator<Item = f64> + Clone) -> Vec<f64> {
        let highest = values.clone().fold(0.0, f64::max);
        match self {
            Self::Linear => {
                let power = 10f64.powf(highest.max(1.0).log10().floor());
                let top = [1.0, 2.0, 5.0, 10.0].into_iter().map(|part| part * power).find(|top| *top >= highest);
                let top = top.unwrap_or(highest);
                vec![0.0, top / 2.0, top]
            }
            Self::Logarithmic => {
                let lowest = values.filter(|value| *value > 0.0).fold(highest.max(1e-3), f64::min);
                let from = lowest.log10().floor() as i32;
                let to = (highest.max(lowest).log10().ceil() as i32).max(from + 1);
                (from..=to).map(|power| 10f64.powi(power)).collect()
            }
        }
    }

    /// Maps a value to its position between the first gridline (0) and the last (1).
    fn place(self, value: f64, lines: &[f64]) -> f64 {
        let (Some(from), Some(to)) = (lines.first(), lines.last()) else { return 0.0 };
        match self {
            Self::Linear => value / to,
            Self::Logarithmic => (value.max(*from) / from).log10() / (to / from).log10(),
        }
    }
}

/// Formats a number without trailing zeros.
fn number(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A time series with one value per second. `None` is a gap.
struct Curve {
    name: &'static str,
    color: &'static str,
    values: Vec<Option<f64>>,
}

/// Plots time series on a shared axis, below the fault labels.
fn curves(history: &History, unit: &str, axis: Axis, curves: &[Curve]) -> String {
    const PLOT: f64 = 130.0;
    let end = end_of(history);
    let (mut inside, marked) = marks(history, end, 18.0);
    let (top, bottom) = (marked + 6.0, marked + 6.0 + PLOT);
    inside.push_str(&bands(history, end, top, PLOT));
    let lines = axis.lines(curves.iter().flat_map(|curve| &curve.values).flatten().copied());
    let y_of = |value: f64| bottom - PLOT * axis.place(value, &lines);
    for value in &lines {
        let y = y_of(*value);
        write!(
            inside,
            "<line x1=\"{LEFT}\" x2=\"{}\" y1=\"{y:.1}\" y2=\"{y:.1}\" stroke=\"#d8dee4\"/>\
             <text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{} {unit}</text>",
            WIDTH - 10.0,
            LEFT - 5.0,
            y + 4.0,
            number(*value)
        )
        .expect("a string");
    }
    for (place, curve) in curves.iter().enumerate() {
        let points: Vec<Option<String>> = (0u64..)
            .zip(&curve.values)
            .map(|(second, value)| {
                let middle = (second * SECOND + SECOND / 2).min(end);
                value.map(|value| format!("{:.1},{:.1}", x_of(middle, end), y_of(value)))
            })
            .collect();
        for piece in points.split(Option::is_none).filter(|piece| !piece.is_empty()) {
            let points: Vec<&str> = piece.iter().flatten().map(String::as_str).collect();
            // Repeat the first point, so that an isolated point is drawn as a dot.
            write!(
                inside,
                "<polyline points=\"{} {}\" fill=\"none\" stroke=\"{}\" stroke-width=\"1.5\" stroke-linecap=\"round\"/>",
                points[0],
                points.join(" "),
                curve.color
            )
            .expect("a string");
        }
        let x = LEFT + 90.0 * place as f64;
        write!(
            inside,
            "<text x=\"{x}\" y=\"11\" style=\"fill:{};font-weight:bold\">{}</text>",
            curve.color, curve.name
        )
        .expect("a string");
    }
    inside.push_str(&times(end, bottom + 14.0));
    svg(bottom + 20.0, &inside)
}

/// Draws the labels of the time axis at round numbers of seconds.
fn times(end: u64, y: f64) -> String {
    let all = seconds(end);
    let step = [1u64, 2, 5, 10, 20, 30, 60, 120, 300, 600].into_iter().find(|step| all / (*step as f64) <= 12.0);
    let step = step.unwrap_or(3600);
    let label = |second: u64| {
        format!("<text x=\"{:.1}\" y=\"{y}\" text-anchor=\"middle\">{second} s</text>", x_of(second * SECOND, end))
    };
    (0..=end / SECOND).step_by(step as usize).map(label).collect()
}

/// Groups client operations by the second in which they completed.
fn per_second(history: &History) -> Vec<Vec<&Op>> {
    let mut buckets: Vec<Vec<&Op>> = vec![Vec::new(); (end_of(history) / SECOND + 1) as usize];
    for op in history.ops.iter().filter(|op| is_from_client(op) && !matches!(op.request, Request::Hold(..))) {
        buckets[(op.end / SECOND) as usize].push(op);
    }
    buckets
}

/// Plots ok, failed and indeterminate operations per second.
pub fn rate(history: &History) -> String {
    let buckets = per_second(history);
    let curve = |name, color, of: fn(&Op) -> bool| {
        let count = |ops: &Vec<&Op>| Some(ops.iter().filter(|op| of(op)).count() as f64);
        Curve { name, color, values: buckets.iter().map(count).collect() }
    };
    let answered = curve("ok", "#1a7f37", |op| op.reply().is_some());
    let refused = curve("failed", "#9a6700", Op::is_rejected);
    let unknown = curve("indeterminate", "#c0262d", Op::is_unknown);
    curves(history, "/s", Axis::Linear, &[answered, refused, unknown])
}

/// Plots the median and 99th percentile latency of successful operations for each second.
pub fn latency(history: &History) -> String {
    let buckets = per_second(history);
    let curve = |name, color, part: f64| {
        let one = |ops: &Vec<&Op>| {
            let mut took: Vec<u64> = ops.iter().filter(|op| op.reply().is_some()).map(|op| op.end - op.start).collect();
            took.sort_unstable();
            let at = ((took.len() as f64 * part) as usize).min(took.len().saturating_sub(1));
            took.get(at).map(|nanoseconds| *nanoseconds as f64 / 1e6)
        };
        Curve { name, color, values: buckets.iter().map(one).collect() }
    };
    curves(history, "ms", Axis::Logarithmic, &[curve("median", "#0969da", 0.5), curve("p99", "#8250df", 0.99)])
}

/// Plots the term and role of each member over time.
pub fn lanes(history: &History) -> String {
    let end = end_of(history);
    let mut samples: BTreeMap<u32, Vec<(u64, u64, bool)>> = BTreeMap::new();
    for op in history.ops.iter().filter(|op| matches!(op.request, Request::Status)) {
        let Some(member) = op.reply().and_then(|reply| reply.member.as_ref()) else { continue };
        samples.entry(op.node).or_default().push((op.end, member.term, member.member == member.leader));
    }
    let (mut inside, top) = marks(history, end, 2.0);
    let height = 26.0 * samples.len().max(1) as f64 + 10.0;
    inside.push_str(&bands(history, end, top, height));
    for (lane, (node, samples)) in samples.iter().enumerate() {
        let y = top + 6.0 + 26.0 * lane as f64;
        write!(inside, "<text x=\"2\" y=\"{}\">node {node}</text>", y + 14.0).expect("a string");
        let mut runs: Vec<(u64, u64, u64, bool)> = Vec::new();
        for (time, term, leads) in samples {
            match runs.last_mut() {
                Some((_, to, known, led)) if known == term && led == leads => *to = *time,
                _ => runs.push((*time, *time, *term, *leads)),
            }
        }
        for (from, to, term, leads) in runs {
            let (from, to) = (x_of(from, end), x_of(to, end));
            let color = if leads { "#1a7f37" } else { "#b6c2cf" };
            let name = format!("term {term}");
            let shown = if to - from >= name.len() as f64 * LETTER_WIDTH { &name } else { "" };
            write!(
                inside,
                "<rect x=\"{from:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"20\" fill=\"{color}\"><title>{name}</title></rect>\
                 <text x=\"{:.1}\" y=\"{}\" style=\"fill:{}\">{shown}</text>",
                (to - from).max(2.0),
                from + 3.0,
                y + 14.0,
                if leads { "#fff" } else { "#1b1f24" }
            )
            .expect("a string");
        }
    }
    inside.push_str(&times(end, top + height + 14.0));
    format!(
        "{}<p>Green: the member reports itself as the leader. Grey: any other role.</p>",
        svg(top + height + 20.0, &inside)
    )
}

/// Draws the operations of every client around the time of an anomaly.
pub fn timeline(history: &History, involved: &BTreeSet<u64>) -> String {
    let marked: Vec<&Op> = history.ops.iter().filter(|op| involved.contains(&op.id)).collect();
    let (Some(from), Some(to)) = (marked.iter().map(|op| op.start).min(), marked.iter().map(|op| op.end).max()) else {
        return String::new();
    };
    let margin = MARGIN_NANOS.max((to - from) / 5);
    let (from, to) = (from.saturating_sub(margin), to + margin);
    let drawn = history.ops.iter().filter(|op| op.end >= from && op.start <= to);
    let drawn: Vec<&Op> =
        drawn.filter(|op| !matches!(op.request, Request::Status)).take(DRAWN_MAX).chain(marked).collect();
    let processes: BTreeSet<u32> = drawn.iter().map(|op| op.process).collect();
    let place =
        |time: u64| LEFT + (WIDTH - LEFT - 10.0) * (time.clamp(from, to) - from) as f64 / (to - from).max(1) as f64;
    let mut inside = String::new();
    for (lane, process) in processes.iter().enumerate() {
        let y = 4.0 + 20.0 * lane as f64;
        write!(inside, "<text x=\"2\" y=\"{}\">{process}</text>", y + 12.0).expect("a string");
        for op in drawn.iter().filter(|op| op.process == *process) {
            let (start, end) = (place(op.start), place(op.end));
            let color = match (involved.contains(&op.id), op.is_unknown(), op.is_rejected()) {
                (true, ..) => "#c0262d",
                (_, true, _) => "#d4a72c",
                (_, _, true) => "#b6c2cf",
                _ => "#80ccff",
            };
            let rev = op.reply().map_or(0, |reply| reply.rev);
            write!(
                inside,
                "<rect x=\"{start:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"15\" fill=\"{color}\" stroke=\"#fff\" stroke-width=\".5\">\
                 <title>op {}: {} at revision {rev}</title></rect>",
                (end - start).max(1.5),
                op.id,
                op.request.name()
            )
            .expect("a string");
            if involved.contains(&op.id) {
                write!(inside, "<text x=\"{:.1}\" y=\"{}\">{}</text>", start + 2.0, y + 12.0, op.id).expect("a string");
            }
        }
    }
    let height = 20.0 * processes.len() as f64 + 26.0;
    let label = format!(
        "{:.4} s to {:.4} s; red: part of the anomaly, yellow: indeterminate, grey: failed",
        seconds(from),
        seconds(to)
    );
    write!(inside, "<text x=\"{LEFT}\" y=\"{}\">{label}</text>", height - 6.0).expect("a string");
    svg(height, &inside)
}

/// Draws a dependency cycle as a ring of operations with labelled edges.
pub fn cycle(anomaly: &Anomaly) -> String {
    let count = anomaly.cycle.len().max(1) as f64;
    let (radius, middle_x, middle_y) = (110.0, 250.0, 150.0);
    let at = |number: usize| {
        let angle = std::f64::consts::TAU * number as f64 / count - std::f64::consts::FRAC_PI_2;
        (middle_x + radius * angle.cos(), middle_y + radius * angle.sin())
    };
    let mut inside = String::from(
        "<defs><marker id=\"arrow\" viewBox=\"0 0 10 10\" refX=\"24\" refY=\"5\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto\">\
         <path d=\"M0 0L10 5L0 10z\" fill=\"#57606a\"/></marker></defs>",
    );
    for (number, link) in anomaly.cycle.iter().enumerate() {
        let ((x1, y1), (x2, y2)) = (at(number), at((number + 1) % anomaly.cycle.len()));
        // Curve to the right, so that opposite edges between two operations do not overlap.
        let (bend_x, bend_y) = ((x1 + x2) / 2.0 + (y1 - y2) * 0.2, (y1 + y2) / 2.0 + (x2 - x1) * 0.2);
        let color = match link.kind {
            "ww" => "#8250df",
            "wr" => "#0969da",
            "rw" => "#c0262d",
            _ => "#57606a",
        };
        write!(
            inside,
            "<path d=\"M{x1:.1} {y1:.1}Q{bend_x:.1} {bend_y:.1} {x2:.1} {y2:.1}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\" marker-end=\"url(#arrow)\"/>\
             <text x=\"{bend_x:.1}\" y=\"{bend_y:.1}\" style=\"fill:{color};font-weight:bold\">{}</text>\
             <text x=\"480\" y=\"{}\">{}: {}</text>",
            link.kind,
            24 + 18 * number,
            link.kind,
            escape(&link.why)
        )
        .expect("a string");
    }
    for (number, link) in anomaly.cycle.iter().enumerate() {
        let (x, y) = at(number);
        write!(
            inside,
            "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"18\" fill=\"#fff\" stroke=\"#1b1f24\"/>\
             <text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
            y + 4.0,
            link.from
        )
        .expect("a string");
    }
    svg(300.0, &inside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gridlines_are_round_and_enclose_all_values() {
        let lines = |axis: Axis, values: &[f64]| axis.lines(values.iter().copied());
        assert_eq!(lines(Axis::Linear, &[3.0, 431.0]), [0.0, 250.0, 500.0]);
        assert_eq!(lines(Axis::Linear, &[]), [0.0, 0.5, 1.0]);
        assert_eq!(
            lines(Axis::Logarithmic, &[0.4, 2000.0]).iter().map(|v| number(*v)).collect::<Vec<_>>(),
            ["0.1", "1", "10", "100", "1000", "10000"]
        );
        assert!(lines(Axis::Logarithmic, &[]).len() >= 2);
        let lines = lines(Axis::Logarithmic, &[1.5, 90.0]);
        assert_eq!([1.0, 10.0, 100.0].map(|value| Axis::Logarithmic.place(value, &lines)), [0.0, 0.5, 1.0]);
    }
}
