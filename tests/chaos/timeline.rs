//! Renders a run as one HTML page: faults and coordinators by node, throughput, and resources.

use askama::Template;
use dlc_types::Time;

use crate::machines::NODES;
use crate::monitor::POLL_PERIOD;
use crate::nemesis::Kind;
use crate::resources::RESOURCES;
use crate::run::{ChaosRun, Events};

/// Matplotlib's `tab10` with navy and olive: one color per kind of fault, and in the charts one per
/// node.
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

#[derive(Template)]
#[template(path = "timeline.html")]
struct Timeline {
    seed: u64,
    summary: String,
    axis: Axis,
    bars: Vec<Bar>,
    rates: [Chart; 2],
    resources: Vec<Chart>,
}

/// A period in the row of a node. Positions and sizes are in pixels.
struct Bar {
    x: f64,
    y: f64,
    width: f64,
    height: f64,
    color: &'static str,
    title: String,
}

struct Chart {
    title: &'static str,
    /// The value at the top of the chart.
    max: f64,
    lines: Vec<Line>,
}

impl Chart {
    fn new(title: &'static str, lines: Vec<Line>) -> Chart {
        let max =
            lines.iter().flat_map(|line| &line.points).map(|point| point.1).fold(1.0, f64::max);
        Chart { title, max, lines }
    }

    fn y(&self, value: f64) -> f64 {
        CHART_HEIGHT * (1.0 - value / self.max)
    }
}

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

/// Returns the top of the row of a node, in pixels.
fn top(node: usize) -> f64 {
    (node - 1) as f64 * ROW_HEIGHT
}

fn color_of(kind: Kind) -> &'static str {
    COLORS[kind as usize]
}

pub fn render(run: &ChaosRun) -> String {
    let summary = run.summary().join("\n");
    let events = run.events();
    let total = seconds(run.now());
    let axis =
        Axis { seconds: total, pixels_per_second: PIXELS_PER_SECOND_MIN.max(WIDTH_MIN / total) };
    let rows = axis.rate(events.rows.iter().copied());
    let operations = axis.rate(events.operations.iter().map(|at| (*at, 1)));
    let rates = [
        Chart::new("Job throughput (rows/s)", vec![rows]),
        Chart::new("File operations per second", vec![operations]),
    ];
    let mut resources = Vec::new();
    for (index, resource) in RESOURCES.iter().enumerate() {
        let line = |node| {
            let samples = events.samples.iter().filter(|sample| sample.node == node);
            let points = samples.map(|sample| (seconds(sample.at), sample.values[index])).collect();
            Line { color: COLORS[node], points }
        };
        resources.push(Chart::new(resource.name, (1..=NODES).map(line).collect()));
    }
    let bars = axis.bars(&events);
    Timeline { seed: run.seed, summary, axis, bars, rates, resources }.to_string()
}

impl Axis {
    fn x(&self, seconds: f64) -> f64 {
        MARGIN + seconds * self.pixels_per_second
    }

    fn width(&self) -> f64 {
        self.x(self.seconds) + MARGIN
    }

    /// Returns the second of each grid line: one per minute, or one per ten seconds.
    fn ticks(&self) -> impl Iterator<Item = f64> {
        let step = if self.pixels_per_second < 5.0 { 60 } else { 10 };
        (0..=self.seconds as u64).step_by(step).map(|second| second as f64)
    }

    fn bar(&self, period: [f64; 2], y: f64, height: f64, color: &'static str, title: &str) -> Bar {
        let [from, to] = period;
        let x = self.x(from);
        let width = (self.x(to) - x).max(1.0);
        Bar { x, y, width, height, color, title: format!("{title}, at {from:.1} s") }
    }

    /// Fills one row per node: faults of the machine, then faults of its network and clock, then
    /// its role.
    fn bars(&self, events: &Events) -> Vec<Bar> {
        let mut bars = Vec::new();
        for fault in &events.faults {
            let period = [fault.started, fault.ended].map(seconds);
            let offset = if fault.kind.is_exclusive() { 0.0 } else { 10.0 };
            let color = color_of(fault.kind);
            let bar =
                |node: &usize| self.bar(period, top(*node) + offset, 9.0, color, fault.kind.name());
            bars.extend(fault.nodes.iter().map(bar));
        }
        for (at, node) in &events.coordinators {
            let period = [*at, *at + POLL_PERIOD].map(seconds);
            bars.push(self.bar(period, top(*node) + 20.0, 4.0, "#000", "coordinator"));
        }
        let height = NODES as f64 * ROW_HEIGHT;
        for (at, message) in &events.violations {
            bars.push(self.bar([seconds(*at); 2], 0.0, height, "#f00", message));
        }
        bars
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
}
