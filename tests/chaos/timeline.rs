//! Renders a run as one HTML page: faults and coordinators by node, throughput, and resources.

use dlc_protocol::types::Time;

use crate::machines::NODES;
use crate::monitor::POLL_PERIOD;
use crate::nemesis::Kind;
use crate::resources::RESOURCES;
use crate::run::{ChaosRun, Events};

/// Matplotlib's `tab10` with navy and olive: one color per kind of fault, and in the charts one per node.
const COLORS: [&str; 12] = [
    "#d62728", "#8c564b", "#ff7f0e", "#bcbd22", "#17becf", "#1f77b4", "#9467bd", "#e377c2",
    "#2ca02c", "#7f7f7f", "#000080", "#808000",
];
/// The space for labels to the left of the time axis, in pixels.
const MARGIN: f64 = 50.0;
const WIDTH_MIN: f64 = 1_100.0;
const PIXELS_PER_SECOND_MIN: f64 = 2.0;
const ROW_HEIGHT: f64 = 30.0;
const CHART_HEIGHT: f64 = 90.0;
/// Throughput is averaged over this many seconds.
const BUCKET_SECONDS: f64 = 2.0;

/// Points of `(seconds, value)` with a color.
struct Line {
    color: &'static str,
    points: Vec<(f64, f64)>,
}

/// The horizontal axis that all panels share.
struct Axis {
    seconds: f64,
    pixels_per_second: f64,
}

fn seconds(at: Time) -> f64 {
    at.since(Time(0)).as_secs_f64()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

pub fn render(run: &ChaosRun) -> String {
    let summary = escape(&run.summary().join("\n"));
    let events = run.events();
    let total = seconds(run.now());
    let axis =
        Axis { seconds: total, pixels_per_second: PIXELS_PER_SECOND_MIN.max(WIDTH_MIN / total) };
    let kinds = Kind::ALL.iter().map(|kind| (COLORS[*kind as usize], kind.name().to_string()));
    let nodes = (1..=NODES).map(|node| (COLORS[node], format!("n{node}")));
    let mut panels = vec![
        "<h2>Faults and coordinators</h2>".into(),
        legend(kinds.chain([("#000", "coordinator".into())])),
        axis.node_rows(&events),
        axis.chart("Job throughput (rows/s)", &[axis.rate(events.rows.iter().copied())]),
        axis.chart(
            "File operations per second",
            &[axis.rate(events.operations.iter().map(|at| (*at, 1)))],
        ),
        "<h2>Resources</h2>".into(),
        legend(nodes),
    ];
    for (index, resource) in RESOURCES.iter().enumerate() {
        let line = |node| {
            let samples = events.samples.iter().filter(|sample| sample.node == node);
            let points = samples.map(|sample| (seconds(sample.at), sample.values[index])).collect();
            Line { color: COLORS[node], points }
        };
        panels.push(axis.chart(resource.name, &Vec::from_iter((1..=NODES).map(line))));
    }
    let page = include_str!("timeline.html").replace("SEED", &run.seed.to_string());
    page.replace("PANELS", &panels.join("\n")).replace("SUMMARY", &summary)
}

fn legend(entries: impl Iterator<Item = (&'static str, String)>) -> String {
    let entries =
        entries.map(|(color, name)| format!(r#"<i style="background:{color}"></i>{name}"#));
    format!("<p>{}</p>", Vec::from_iter(entries).join(" "))
}

impl Axis {
    fn x(&self, seconds: f64) -> f64 {
        MARGIN + seconds * self.pixels_per_second
    }

    /// Wraps `shapes` in an SVG element with a grid line per minute, or per ten seconds.
    fn panel(&self, height: f64, shapes: &[String]) -> String {
        let step = if self.pixels_per_second < 5.0 { 60 } else { 10 };
        let grid = (0..=self.seconds as u64).step_by(step).map(|second| {
            let x = self.x(second as f64);
            let y = height + 14.0;
            let line = format!(r#"<path class="grid" d="M{x:.1} 0V{height}"/>"#);
            format!(r#"{line}<text x="{x:.1}" y="{y}">{second} s</text>"#)
        });
        let content = grid.chain(shapes.iter().cloned()).collect::<String>();
        let width = self.x(self.seconds) + MARGIN;
        format!(r#"<svg width="{width:.0}" height="{}">{content}</svg>"#, height + 20.0)
    }

    fn bar(&self, [from, to]: [f64; 2], y: f64, height: f64, color: &str, title: &str) -> String {
        let x = self.x(from);
        let width = (self.x(to) - x).max(1.0);
        let shape = format!(r#"x="{x:.1}" y="{y}" width="{width:.1}" height="{height}""#);
        let title = escape(title);
        format!(r#"<rect {shape} fill="{color}"><title>{title}, at {from:.1} s</title></rect>"#)
    }

    /// Renders one row per node: faults of the machine, then faults of its network and clock, then
    /// its role.
    fn node_rows(&self, events: &Events) -> String {
        let top = |node: usize| (node - 1) as f64 * ROW_HEIGHT;
        let label = |node| format!(r#"<text y="{}">n{node}</text>"#, top(node) + 16.0);
        let mut shapes: Vec<String> = (1..=NODES).map(label).collect();
        for fault in &events.faults {
            let period = [fault.started, fault.ended].map(seconds);
            let offset = if fault.kind.is_exclusive() { 0.0 } else { 10.0 };
            let color = COLORS[fault.kind as usize];
            let bar =
                |node: &usize| self.bar(period, top(*node) + offset, 9.0, color, fault.kind.name());
            shapes.extend(fault.nodes.iter().map(bar));
        }
        for (at, node) in &events.coordinators {
            let period = [*at, *at + POLL_PERIOD].map(seconds);
            shapes.push(self.bar(period, top(*node) + 20.0, 4.0, "#000", "coordinator"));
        }
        let height = NODES as f64 * ROW_HEIGHT;
        for (at, message) in &events.violations {
            shapes.push(self.bar([seconds(*at); 2], 0.0, height, "#f00", message));
        }
        self.panel(height, &shapes)
    }

    fn rate(&self, counts: impl Iterator<Item = (Time, u64)>) -> Line {
        let mut sums = vec![0.0; (self.seconds / BUCKET_SECONDS) as usize + 1];
        counts
            .for_each(|(at, count)| sums[(seconds(at) / BUCKET_SECONDS) as usize] += count as f64);
        let points = sums.iter().enumerate();
        let points =
            points.map(|(bucket, sum)| (bucket as f64 * BUCKET_SECONDS, sum / BUCKET_SECONDS));
        Line { color: "#000", points: points.collect() }
    }

    fn chart(&self, title: &str, lines: &[Line]) -> String {
        let max =
            lines.iter().flat_map(|line| &line.points).map(|point| point.1).fold(1.0, f64::max);
        let mut shapes =
            vec![format!(r#"<text y="10">{max:.0}</text><text y="{CHART_HEIGHT}">0</text>"#)];
        for Line { color, points } in lines {
            let points = points.iter().map(|(seconds, value)| {
                format!("{:.1},{:.1} ", self.x(*seconds), CHART_HEIGHT * (1.0 - value / max))
            });
            let points: String = points.collect();
            shapes.push(format!(r#"<polyline stroke="{color}" points="{points}"/>"#));
        }
        format!("<h3>{title}</h3>{}", self.panel(CHART_HEIGHT, &shapes))
    }
}
