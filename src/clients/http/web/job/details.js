// Where the time of a job goes, what each node does for it, and what it has left out.

import { byName, formatDuration, formatNumber, formatPercent } from "../dashboard/format.js";
import { $, element, update } from "../dom.js";

const STAGES = ["reading", "decoding", "inference", "waiting"];

const note = (text) => element("p", { className: "dim" }, text);
const row = (tag, cells) => element("tr", {}, ...cells.map((cell) => element(tag, {}, cell)));

function table(headings, rows) {
  const body = element("tbody", {}, ...rows.map((cells) => row("td", cells)));
  return element("table", {}, element("thead", {}, row("th", headings)), body);
}

/** Returns a list of named bars. Each entry is `{ name, value, text, remark? }`. */
export function barChart(entries, max = Math.max(...entries.map((entry) => entry.value)) || 1) {
  const bar = ({ name, value, text, remark }) => [
    element("span", { className: "name", title: name }, name),
    element("progress", { max, value, ariaHidden: true }),
    element("span", { className: "value dim" }, text),
    ...(remark ? [element("span", { className: "remark dim" }, remark)] : []),
  ];
  return element("div", { className: "bars" }, ...entries.flatMap(bar));
}

function stageChart({ stages, limited_by }) {
  if (!limited_by) return [note("No task has finished.")];
  const entry = (name) => ({ name, value: stages[name], text: formatDuration(stages[name]) });
  const limit = `Limited by ${limited_by}. Decoding and inference run at the same time.`;
  return [barChart(STAGES.map(entry)), note(limit)];
}

function modelChart({ models, limited_by }) {
  if (!models || !limited_by) return [];
  const entries = models.map(({ column, seconds }) => ({
    name: column ?? "first model",
    value: seconds,
    text: formatDuration(seconds),
  }));
  return [barChart(entries), note("The time of inference, by model.")];
}

function nodeTable({ nodes }) {
  if (!nodes.length) return note("No task has finished.");
  const cells = (node) => {
    const counts = [node.images, node.rate ?? 0].map(formatNumber);
    const busy = formatPercent(node.gpu_busy ?? node.busy ?? 0);
    const device = [node.device];
    if (node.gpu)
      device.push(element("div", { className: "dim" }, `limited by ${node.limited_by}`));
    return [node.name, element("div", {}, ...device), ...counts, busy];
  };
  const sorted = nodes.toSorted(byName);
  return table(["Node", "Device", "Images", "Images/s", "Busy"], sorted.map(cells));
}

function arithmeticNotes({ arithmetic_reasons }) {
  const notesOf = ([node, reasons]) => reasons.map((reason) => note(`${node}: ${reason}`));
  return Object.entries(arithmetic_reasons).flatMap(notesOf);
}

function omissionList({ errors, stale, skipped }) {
  const item = (kind, { count, cause, example }) =>
    element(
      "li",
      {},
      element("b", {}, `${formatNumber(count)} ${kind}: `),
      cause,
      element("div", { className: "dim" }, `such as ${example}`),
    );
  const items = (kind, groups) =>
    groups.toSorted((a, b) => b.count - a.count).map((group) => item(kind, group));
  const files = skipped.files.map((group) => ({
    ...group,
    cause: `not an image (${group.cause})`,
  }));
  const all = [
    ...items("failed", errors),
    ...items("stale", stale),
    ...items("skipped", [...files, ...skipped.others]),
  ];
  return all.length ? element("ul", {}, ...all) : note("None.");
}

function tableWarnings({ missing_parts, prune_refusal }) {
  const warnings = missing_parts.map((name) => `The table's part ${name} was missing.`);
  if (prune_refusal) warnings.push(`Nothing was pruned, because ${prune_refusal}.`);
  return warnings.map((text) => element("p", { className: "warn" }, text));
}

/** Shows the response of `/api/jobs/ID`. */
export function renderDetails(job) {
  update($("stages"), ...stageChart(job), ...modelChart(job));
  update($("nodes"), nodeTable(job), ...arithmeticNotes(job));
  update($("omissions"), omissionList(job.omissions), ...tableWarnings(job));
}
