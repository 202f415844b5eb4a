// The lists of active and ended jobs.

import { $, element } from "../dom.js";
import { formatDuration, formatNumber, jobColor } from "./format.js";

const ENDED_JOBS_MAX = 5;

const hasEnded = (job) => ["COMPLETED", "CANCELLED", "FAILED"].includes(job.status);
const errorSuffix = (job) => (job.errors ? `, ${formatNumber(job.errors)} errors` : "");
const accuracySuffix = (job) =>
  job.accuracy == null ? "" : `, accuracy ${(100 * job.accuracy).toFixed(1)} %`;
const details = (job) => errorSuffix(job) + accuracySuffix(job);
const spans = (...texts) => texts.map((text) => element("span", {}, text));

function problem(job, verb) {
  return job.problem ? [element("div", { className: "warn" }, `${verb}: ${job.problem}`)] : [];
}

function title(job) {
  // Without a token, the dataset's name is redacted.
  return [job.job, job.type, job.dataset].filter((part) => part != null).join(" · ");
}

function jobRow(job, className, ...children) {
  const row = element("div", { className }, ...children);
  row.dataset.job = job.job;
  return row;
}

function activeRow(job) {
  const bar = element("progress", {
    max: job.total || 1,
    value: job.count,
    ariaLabel: `job ${job.job}`,
  });
  bar.style.setProperty("--color", jobColor(job.job));
  const isRunning = job.status === "IN_PROGRESS";
  const state = isRunning ? `${formatNumber(job.rate_10s)} images/s` : job.status.toLowerCase();
  const progress = `${formatNumber(job.count)} of ${formatNumber(job.total)}${details(job)}`;
  const remaining = job.eta_s == null ? "" : `${formatDuration(job.eta_s)} left`;
  const nodes = job.assigned_nodes.length ? `on ${job.assigned_nodes.join(", ")}` : "";
  return jobRow(
    job,
    "job",
    element("div", {}, element("b", {}, title(job)), ...spans(state)),
    bar,
    element("div", { className: "dim" }, ...spans(progress, remaining)),
    element("div", { className: "dim" }, nodes),
    ...problem(job, "waits"),
  );
}

function endedRow(job) {
  const summary = `${job.status.toLowerCase()}, ${formatNumber(job.count)} images`;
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
    return [element("span", { className: "dim" }, "No job yet. `dlc classify FOLDER` starts one.")];
  }
  return jobs.filter((job) => !hasEnded(job)).map(activeRow);
}

export function renderJobs(status) {
  $("jobs").replaceChildren(...activeRows(status));
  const ended = status.jobs.filter(hasEnded).reverse().slice(0, ENDED_JOBS_MAX);
  $("ended").replaceChildren(...ended.map(endedRow));
}
