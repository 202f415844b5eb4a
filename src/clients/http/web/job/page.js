// The page of one job. Its progress comes from the cluster's status, and needs no token.

import { request } from "../api.js";
import {
  expectedTotal,
  formatAccuracy,
  formatCount,
  formatDataset,
  formatDuration,
  formatNumber,
  formatRate,
  formatTotal,
  hasEnded,
} from "../dashboard/format.js";
import { $, element, update } from "../dom.js";
import { currentJob, token } from "../location.js";
import { renderActions } from "./actions.js";
import { renderDetails } from "./details.js";
import { refreshResults, resetResults, showFreedRows } from "./results.js";

const NO_TOKEN =
  "Images, names and actions need a token: `dlc dashboard` prints an address that has one.";

let isLoadingDetails = false;
/** The latest status of the job that is shown, if any. */
let shownJob = null;

function setNotice(text) {
  update($("job-notice"), text);
  $("job-notice").hidden = !text;
}

function describeTime(job) {
  const duration = formatDuration(job.seconds);
  if (hasEnded(job)) return [formatRate(job.rate_total), `took ${duration}`];
  if (job.status !== "IN_PROGRESS") return [`submitted ${duration} ago`];
  const left = job.eta_s == null ? [] : [`${formatDuration(job.eta_s)} left`];
  return [formatRate(job.rate_10s), `submitted ${duration} ago`, ...left];
}

function describeProgress(job, isFresh) {
  const noun = expectedTotal(job) === 1 ? "image" : "images";
  const parts = [`${formatNumber(job.count)} of ${formatTotal(job)} ${noun}`];
  if (job.unchanged) {
    // The total of a repeated run includes the rows that get only new labels or file times.
    if (hasEnded(job)) parts[0] = formatCount(job.computed, "image");
    parts[0] += ` computed, ${formatNumber(job.unchanged)} unchanged`;
  }
  if (job.errors) parts.push(formatCount(job.errors, "error row"));
  // With a token, the page has the accuracy of all rows.
  if (!token && formatAccuracy(job)) parts.push(formatAccuracy(job));
  if (isFresh || hasEnded(job)) parts.push(...describeTime(job));
  return parts.join(" · ");
}

function describeFairShare(job) {
  if (job.held_back_by == null) return "";
  const cause = "because jobs get rates in proportion to their weights";
  if (hasEnded(job)) return `It was held to the rate of job ${job.held_back_by}, ${cause}.`;
  const remedy = `\`dlc weight ${job.job} W\` gives it more`;
  return `It is held to the rate of job ${job.held_back_by}, ${cause}: ${remedy}.`;
}

function renderProgress(job, isFresh) {
  const status = job.status.toLowerCase().replace("_", " ");
  const state = isFresh || hasEnded(job) ? status : `last seen ${status}`;
  const subject = job.dataset == null ? job.type : `${job.type} on ${formatDataset(job)}`;
  const verb = hasEnded(job) ? "It has failed" : "It waits";
  update(
    $("job-progress"),
    element("p", {}, element("b", { id: "job-state" }, state), " · ", subject),
    element("progress", { max: expectedTotal(job) || 1, value: job.count, ariaLabel: "Progress" }),
    element("p", { className: "dim" }, describeProgress(job, isFresh)),
    element("p", { hidden: job.held_back_by == null }, describeFairShare(job)),
    element("p", { className: "warn" }, job.problem ? `${verb}: ${job.problem}` : ""),
  );
}

async function loadDetails(id) {
  isLoadingDetails = true;
  try {
    const details = await request(`jobs/${id}`);
    if (id !== currentJob()) return;
    renderDetails(details);
    if (details.moved_to != null) showFreedRows();
    setNotice("");
  } catch (error) {
    if (id === currentJob()) setNotice(error.message);
  } finally {
    isLoadingDetails = false;
  }
}

/** Forgets the job that was shown before. */
export function resetJob() {
  shownJob = null;
  for (const id of ["job-progress", "job-actions", "action-error"]) update($(id));
  for (const id of ["stages", "nodes", "omissions"]) update($(id));
  setNotice("");
  resetResults();
}

/** Takes back what the page says about the present, because the cluster no longer confirms it. */
export function markJobStale() {
  if (shownJob) renderProgress(shownJob, false);
}

/** Shows the job `id`. Without a coordinator, the page keeps its previous content. */
export function renderJob(id, status) {
  const job = status.jobs.find((candidate) => candidate.job === id);
  if (status.coordinator == null) return;
  $("job-private").hidden = !token || !job;
  if (!job) return setNotice(`There is no job ${id}.`);
  shownJob = job;
  renderProgress(job, true);
  if (!token) return setNotice(NO_TOKEN);
  renderActions(job);
  $("errors-filter").hidden = !job.errors && !job.unchanged && !$("errors").checked;
  refreshResults();
  if (!isLoadingDetails) loadDetails(id);
}
