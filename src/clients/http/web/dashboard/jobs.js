// The lists of active and ended jobs.

import { $, element, update } from "../dom.js";
import { linkTo } from "../location.js";
import {
  expectedTotal,
  formatAccuracy,
  formatCount,
  formatDataset,
  formatDuration,
  formatList,
  formatNumber,
  formatTotal,
  hasEnded,
  jobColor,
} from "./format.js";

/** Maximum number of ended jobs that are always shown. Older jobs are collapsed. */
const ENDED_JOBS_MAX = 5;
/** Maximum number of active jobs for the detailed view. With more, each job gets one line. */
const DETAILED_JOBS_MAX = 6;
const NODES_NAMED = 8;

const errorSuffix = (job) => (job.errors ? `, ${formatCount(job.errors, "error")}` : "");
const accuracySuffix = (job) => (formatAccuracy(job) ? `, ${formatAccuracy(job)}` : "");
const unchangedSuffix = (job) =>
  job.unchanged ? `, ${formatNumber(job.unchanged)} unchanged` : "";
const details = (job) => unchangedSuffix(job) + errorSuffix(job) + accuracySuffix(job);
const spans = (...texts) => texts.map((text) => element("span", {}, text));

function problem(job, verb) {
  return job.problem ? [element("div", { className: "warn" }, `${verb}: ${job.problem}`)] : [];
}

function title(job) {
  // Without a token, the dataset's name is redacted.
  const text = [job.job, job.type, formatDataset(job)].filter((part) => part != null).join(" · ");
  return element("a", { href: linkTo(job.job), title: text }, text);
}

function jobRow(job, className, ...children) {
  const row = element("div", { className }, ...children);
  row.dataset.job = job.job;
  return row;
}

function progressBar(job) {
  const bar = element("progress", {
    max: expectedTotal(job) || 1,
    value: job.count,
    ariaLabel: `job ${job.job}`,
  });
  bar.style.setProperty("--color", jobColor(job.job));
  return bar;
}

function state(job) {
  const isRunning = job.status === "IN_PROGRESS";
  return isRunning ? `${formatNumber(job.rate_10s)} images/s` : job.status.toLowerCase();
}

function compactRow(job) {
  const children = [title(job), progressBar(job), ...spans(state(job))];
  return jobRow(job, "job compact", ...children, ...problem(job, "waits"));
}

function outlook(job) {
  if (job.held_back_by != null) return `, held to the rate of job ${job.held_back_by}`;
  return job.eta_s == null ? "" : `, ${formatDuration(job.eta_s)} left`;
}

function detailedRow(job) {
  const progress = `${formatNumber(job.count)} of ${formatTotal(job)}${details(job)}`;
  const times = `submitted ${formatDuration(job.seconds)} ago${outlook(job)}`;
  const nodes = formatList(job.assigned_nodes, ", ", NODES_NAMED);
  const limit = job.limited_by ? `, limited by ${job.limited_by}` : "";
  return jobRow(
    job,
    "job",
    element("div", {}, element("b", {}, title(job)), ...spans(state(job))),
    progressBar(job),
    element("div", { className: "dim" }, ...spans(progress, times)),
    element("div", { className: "dim" }, nodes && `on ${nodes}${limit}`),
    ...problem(job, "waits"),
  );
}

function endedRow(job) {
  const images = formatCount(job.computed, "image");
  const summary = `${job.status.toLowerCase()}, ${images} in ${formatDuration(job.seconds)}`;
  return jobRow(
    job,
    "ended",
    ...spans(title(job), summary + details(job)),
    ...problem(job, "failed"),
  );
}

function activeRows({ jobs, coordinator }) {
  if (coordinator == null) {
    return [element("span", { className: "warn" }, "unknown without a coordinator")];
  }
  if (!jobs.length) {
    return [element("span", { className: "dim" }, "No job yet. `dlc infer MODEL DIR` starts one.")];
  }
  const active = jobs.filter((job) => !hasEnded(job));
  if (active.length <= DETAILED_JOBS_MAX) return active.map(detailedRow);
  const rate = active.reduce((sum, job) => sum + job.rate_10s, 0);
  const waiting = active.filter((job) => job.problem);
  const summary = `${active.length} active, ${waiting.length} waiting, ${formatNumber(rate)} images/s`;
  const rows = [...waiting, ...active.filter((job) => !job.problem)].map(compactRow);
  return [element("b", {}, summary), element("div", { className: "scrolling" }, ...rows)];
}

export function renderJobs(status) {
  update($("jobs"), ...activeRows(status));
  const ended = status.jobs.filter(hasEnded).reverse();
  const older = ended.slice(ENDED_JOBS_MAX);
  update($("ended"), ...ended.slice(0, ENDED_JOBS_MAX).map(endedRow));
  $("older").hidden = !older.length;
  update($("older-title"), `${formatNumber(older.length)} older`);
  update($("older-jobs"), ...($("older").open ? older.map(endedRow) : []));
}
