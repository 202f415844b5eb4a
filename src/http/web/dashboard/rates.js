// The throughput chart. Rates are divided by job weight, so a fair schedule keeps all lines within
// a band that is 10 % wide.

import { $, svgElement } from "../dom.js";
import { formatNumber, jobColor } from "./format.js";

const WINDOW_MS = 300_000;
/** The time between two samples from which the chart's line is interrupted. */
const GAP_MS = 5000;
const HEIGHT = 200;
const PLOT_TOP = 8;
const PLOT_BOTTOM = HEIGHT - 18;

/** The samples `{ time, rate }` of each job, oldest first. */
const series = new Map();

const weightedRate = (job) => job.rate_10s / job.weight;

function recordSamples(running, now) {
  for (const job of running) {
    if (!series.has(job.job)) series.set(job.job, []);
    series.get(job.job).push({ time: now, rate: weightedRate(job) });
  }
  for (const [id, samples] of series) {
    while (samples.length && samples[0].time < now - WINDOW_MS) samples.shift();
    if (!samples.length) series.delete(id);
  }
}

function fairnessBand(running, { width, y }) {
  if (running.length < 2) return [];
  const mean = running.reduce((sum, job) => sum + weightedRate(job), 0) / running.length;
  const top = y(1.05 * mean);
  const height = y(0.95 * mean) - top;
  return [
    svgElement("rect", { x: 0, y: top, width, height, fill: "var(--accent)", opacity: 0.15 }),
    svgElement("text", { x: 4, y: top - 4 }, "equal rates, within 10 %"),
  ];
}

function jobLine(id, samples, { x, y }) {
  const commands = samples.map(({ time, rate }, index) => {
    const isConnected = index > 0 && time - samples[index - 1].time < GAP_MS;
    return `${isConnected ? "L" : "M"}${x(time).toFixed(1)},${y(rate).toFixed(1)}`;
  });
  const stroke = { fill: "none", stroke: jobColor(id), "stroke-width": 2 };
  return svgElement("path", { d: commands.join(""), "data-job": id, ...stroke });
}

/** Records the current rates of `jobs`, and redraws the chart. */
export function renderRates(jobs) {
  const now = Date.now();
  const running = jobs.filter((job) => job.status === "IN_PROGRESS");
  recordSamples(running, now);
  $("rates").toggleAttribute("hidden", !series.size);
  $("rates-title").hidden = !series.size;
  if (!series.size) return;
  const width = $("rates").clientWidth || 600;
  const rateMax = 1.15 * Math.max(1, ...[...series.values()].flat().map((sample) => sample.rate));
  const x = (time) => width - (width * (now - time)) / WINDOW_MS;
  const y = (rate) => PLOT_BOTTOM - ((PLOT_BOTTOM - PLOT_TOP) * rate) / rateMax;
  const gridLine = (rate) =>
    svgElement("line", { x1: 0, x2: width, y1: y(rate), y2: y(rate), stroke: "var(--border)" });
  $("rates").setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
  $("rates").replaceChildren(
    ...[0, rateMax / 2, rateMax].map(gridLine),
    ...fairnessBand(running, { width, y }),
    ...[...series].map(([id, samples]) => jobLine(id, samples, { x, y })),
    svgElement("text", { x: 4, y: HEIGHT - 4 }, "5 min ago"),
    svgElement("text", { x: width - 4, y: HEIGHT - 4, "text-anchor": "end" }, "now"),
    svgElement("text", { x: width - 4, y: 18, "text-anchor": "end" }, formatNumber(rateMax)),
  );
}
