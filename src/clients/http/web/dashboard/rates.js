// The throughput chart. A fair schedule keeps the lines of all jobs of one weight within a band
// that is 10 % wide. The node keeps the history, so the chart is complete when a page opens.

import { $, svgElement } from "../dom.js";
import { formatList, formatNumber, jobColor } from "./format.js";

const WINDOW_MS = 300_000;
/** The time between two samples from which the chart's line is interrupted. */
const GAP_MS = 5000;
const HEIGHT = 200;
const PLOT_TOP = 8;
const PLOT_BOTTOM = HEIGHT - 18;
/** Marks that follow each other within this time are one incident, and share a line. */
const INCIDENT_MS = 5000;
/** The label of an incident names at most this many nodes. */
const NODES_NAMED = 3;
/** Only the latest incidents get a label, each in a row of its own. The others have a tooltip. */
const LABELS_MAX = 4;
const LABEL_HEIGHT = 14;
/** The chart's scale suits the rates of this recent time. Higher rates leave the chart. */
const SCALE_WINDOW_MS = 30_000;

/** Returns the rate at the top of the chart, which suits the running jobs if there are any. */
function chooseScale(chart, running) {
  const ofRunning = running.flatMap((job) => chart.jobs[job.job] ?? []);
  const recent = ofRunning.filter((sample) => sample.age_ms < SCALE_WINDOW_MS);
  if (!recent.length) {
    const samples = Object.values(chart.jobs).flat();
    return 1.15 * Math.max(1, ...samples.map((sample) => sample.rate));
  }
  // A job that ran alone a moment ago was much faster than it is now, and must not set the scale.
  const current = Math.max(...running.map((job) => chart.jobs[job.job]?.at(-1).rate ?? 0));
  const highest = Math.max(...recent.map((sample) => sample.rate));
  const top = current > 0 ? Math.min(highest, 1.5 * current) : highest;
  return 1.15 * top || 1;
}

/** Returns the fair rate of a job with this `weight` while others ran too, oldest first. */
function fairRates(chart, weight) {
  const byAge = Map.groupBy(Object.values(chart.jobs).flat(), (sample) => sample.age_ms);
  const rates = [];
  for (const [age_ms, samples] of byAge) {
    if (samples.length < 2 || samples.every((sample) => sample.weight !== weight)) continue;
    const sum = samples.reduce((total, sample) => total + sample.rate / sample.weight, 0);
    rates.push({ age_ms, rate: (weight * sum) / samples.length });
  }
  return rates.sort((a, b) => b.age_ms - a.age_ms);
}

/** Divides `samples` at each gap in time. */
function splitAtGaps(samples) {
  const runs = [];
  for (const [index, sample] of samples.entries()) {
    const isConnected = index > 0 && samples[index - 1].age_ms - sample.age_ms < GAP_MS;
    if (isConnected) runs.at(-1).push(sample);
    else runs.push([sample]);
  }
  return runs;
}

/** Returns the coordinates of `samples` for an SVG path, with each rate multiplied by `factor`. */
function points(samples, { x, y }, factor = 1) {
  const point = ({ age_ms, rate }) => `${x(age_ms).toFixed(1)},${y(factor * rate).toFixed(1)}`;
  return samples.map(point).join(" ");
}

function fairnessBand(chart, axes) {
  const samples = Object.values(chart.jobs).flat();
  const weights = [...new Set(samples.map((sample) => sample.weight))];
  const runs = weights.flatMap((weight) => splitAtGaps(fairRates(chart, weight)));
  if (!runs.length) return [];
  const outline = (run) => `M${points(run, axes, 1.05)} ${points(run.toReversed(), axes, 0.95)}Z`;
  const fill = { fill: "var(--accent)", opacity: 0.2 };
  const legend = `band: ${weights.length > 1 ? "rates by weight" : "equal rates"}, within 10 %`;
  return [
    svgElement("path", { class: "band", d: runs.map(outline).join(""), ...fill }),
    svgElement("text", { x: axes.width / 2, y: HEIGHT - 4, "text-anchor": "middle" }, legend),
  ];
}

function jobLine(id, samples, axes) {
  const commands = splitAtGaps(samples).map((run) => `M${points(run, axes)}`);
  const stroke = { fill: "none", stroke: jobColor(id), "stroke-width": 2 };
  return svgElement("path", { d: commands.join(""), "data-job": id, ...stroke });
}

/** Groups `marks` into incidents, and returns the latest incident first. */
function groupIncidents(marks) {
  const incidents = [];
  for (const mark of marks) {
    const current = incidents[0];
    if (current && current[0].age_ms - mark.age_ms < INCIDENT_MS) current.push(mark);
    else incidents.unshift([mark]);
  }
  return incidents;
}

function describeIncident(marks) {
  const takeover = marks.findLast((mark) => mark.kind === "takeover");
  const phrases = [];
  for (const [kind, verb] of Object.entries({ failure: "failed", stop: "stopped" })) {
    const nodes = new Set(marks.filter((mark) => mark.kind === kind).map((mark) => mark.node));
    if (nodes.size) phrases.push(`${formatList([...nodes].sort(), ", ", NODES_NAMED)} ${verb}`);
  }
  if (takeover) phrases.push(`${takeover.node} took over`);
  return phrases.join("; ");
}

function incidentLine(marks, row, { x, width }) {
  const left = x(marks[0].age_ms);
  const text = describeIncident(marks);
  // The line ends at its own label, above the labels of later incidents.
  const bottom = PLOT_BOTTOM - Math.min(row, LABELS_MAX) * LABEL_HEIGHT;
  const line = svgElement("line", { x1: left, x2: left, y1: PLOT_TOP, y2: bottom });
  const kind = marks.some((mark) => mark.kind === "failure") ? "incident failure" : "incident";
  const group = svgElement("g", { class: kind }, svgElement("title", {}, text), line);
  if (row >= LABELS_MAX) return group;
  // The label goes to the side of the line that has more room.
  const side = left > width / 2 ? { x: left - 4, "text-anchor": "end" } : { x: left + 4 };
  group.append(svgElement("text", { ...side, y: bottom - 3 }, text));
  return group;
}

/** Draws `chart`, the response of `/api/rates`, at a scale that suits the running `jobs`. */
export function renderRates(chart, jobs) {
  const running = jobs.filter((job) => job.status === "IN_PROGRESS");
  const series = Object.entries(chart.jobs);
  const isEmpty = !series.length && !chart.marks.length;
  $("rates").toggleAttribute("hidden", isEmpty);
  $("rates-title").hidden = isEmpty;
  if (isEmpty) return;
  const width = $("rates").clientWidth || 600;
  const rateMax = chooseScale(chart, running);
  const x = (age) => width - (width * age) / WINDOW_MS;
  const y = (rate) => PLOT_BOTTOM - ((PLOT_BOTTOM - PLOT_TOP) * rate) / rateMax;
  const gridLine = (rate) =>
    svgElement("line", { x1: 0, x2: width, y1: y(rate), y2: y(rate), stroke: "var(--border)" });
  $("rates").setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
  $("rates").replaceChildren(
    ...[0, rateMax / 2, rateMax].map(gridLine),
    ...fairnessBand(chart, { width, x, y }),
    ...series.map(([id, samples]) => jobLine(id, samples, { x, y })),
    ...groupIncidents(chart.marks).map((marks, row) => incidentLine(marks, row, { x, width })),
    svgElement("text", { x: 4, y: HEIGHT - 4 }, "5 min ago"),
    svgElement("text", { x: width - 4, y: HEIGHT - 4, "text-anchor": "end" }, "now"),
    svgElement("text", { x: width - 4, y: 18, "text-anchor": "end" }, formatNumber(rateMax)),
  );
}
