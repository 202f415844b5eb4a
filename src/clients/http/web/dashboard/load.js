// The load of each node: how much its counters of work have grown recently.

import { $, update } from "../dom.js";
import { barChart } from "../job/details.js";
import { byName, formatNumber, formatPercent } from "./format.js";

/**
 * The window over which load is averaged. Work is counted when a task ends, so the window must be
 * much longer than a task.
 */
const WINDOW_MS = 10_000;
const NO_WORK = { images: 0, busy_s: 0, gpu_busy_s: 0 };

/** The recent samples `{ time, work }`, oldest first. `work` maps node names to their counters. */
let samples = [];

function loadOf({ name }) {
  const [first, last] = [samples[0], samples.at(-1)];
  const seconds = (last.time - first.time) / 1000;
  if (seconds === 0) return { name, value: 0, text: "measuring …" };
  const counter = (sample, key) => (sample.work.get(name) ?? NO_WORK)[key];
  // A counter falls when a job leaves the history.
  const rate = (key) => Math.max(0, counter(last, key) - counter(first, key)) / seconds;
  const gpu = counter(last, "gpu");
  // A node with a GPU may also run a job on its CPU.
  const isOfGpu = gpu && (rate("gpu_busy_s") > 0 || rate("busy_s") === 0);
  const value = Math.min(1, rate(isOfGpu ? "gpu_busy_s" : "busy_s"));
  const busy = `${isOfGpu ? "GPU " : ""}${formatPercent(value)} busy`;
  const text = `${busy}, ${formatNumber(rate("images"))} images/s`;
  return { name, value, text, remark: gpu };
}

export function renderLoad({ members, work, coordinator }) {
  const time = Date.now();
  // Without a coordinator the counters are unknown.
  samples = samples.filter((sample) => coordinator != null && sample.time >= time - WINDOW_MS);
  $("load-card").hidden = coordinator == null;
  if (coordinator == null) return;
  samples.push({ time, work: new Map(work.map((node) => [node.name, node])) });
  update($("load"), barChart(members.toSorted(byName).map(loadOf), 1));
}
