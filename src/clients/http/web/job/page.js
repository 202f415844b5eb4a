// The page of one job. Its progress comes from the cluster's status, and needs no token.

import { request } from "../api.js";
import {
  expectedTotal,
  formatDataset,
  formatDuration,
  formatNumber,
  formatTotal,
  hasEnded,
} from "../dashboard/format.js";
import { $, element, update } from "../dom.js";
import { currentJob, token } from "../location.js";
import { renderActions } from "./actions.js";
import { renderDetails } from "./details.js";
import { refreshResults, resetResults } from "./results.js";

const NO_TOKEN =
  "Images, names and actions need a token: `dlc dashboard` prints an address that has one.";

let isLoadingDetails = false;

function setNotice(text) {
  update($("job-notice"), text);
  $("job-notice").hidden = !text;
}

function describeProgress(job) {
  const noun = expectedTotal(job) === 1 ? "image" : "images";
  const parts = [`${formatNumber(job.count)} of ${formatTotal(job)} ${noun}`];
  if (job.errors) parts.push(`${formatNumber(job.errors)} with errors`);
  if (job.accuracy != null) parts.push(`accuracy ${(100 * job.accuracy).toFixed(1)} %`);
  const rate = hasEnded(job) ? job.rate_total : job.rate_10s;
  parts.push(`${formatNumber(rate)}\u00a0images/s`);
  parts.push(`${hasEnded(job) ? "took" : "running for"} ${formatDuration(job.seconds)}`);
  if (job.eta_s != null) parts.push(`${formatDuration(job.eta_s)} left`);
  return parts.join(" · ");
}

function describeFairShare(job) {
  if (job.held_back_by == null) return "";
  const cause = "because jobs get rates in proportion to their weights";
  if (hasEnded(job)) return `It was held to the rate of job ${job.held_back_by}, ${cause}.`;
  const remedy = `\`dlc weight ${job.job} W\` gives it more`;
  return `It is held to the rate of job ${job.held_back_by}, ${cause}: ${remedy}.`;
}

function renderProgress(job) {
  const state = job.status.toLowerCase().replace("_", " ");
  const subject = job.dataset == null ? job.type : `${job.type} on ${formatDataset(job)}`;
  const verb = hasEnded(job) ? "It has failed" : "It waits";
  update(
    $("job-progress"),
    element("p", {}, element("b", { id: "job-state" }, state), " · ", subject),
    element("progress", { max: expectedTotal(job) || 1, value: job.count, ariaLabel: "Progress" }),
    element("p", { className: "dim" }, describeProgress(job)),
    element("p", { hidden: job.held_back_by == null }, describeFairShare(job)),
    element("p", { className: "warn" }, job.problem ? `${verb}: ${job.problem}` : ""),
  );
}

async function loadDetails(id, devices) {
  isLoadingDetails = true;
  try {
    const details = await request(`jobs/${id}`);
    if (id !== currentJob()) return;
    renderDetails(details, devices);
    setNotice("");
  } catch (error) {
    setNotice(error.message);
  } finally {
    isLoadingDetails = false;
  }
}

/** Forgets the job that was shown before. */
export function resetJob() {
  for (const id of ["job-progress", "job-actions", "stages", "nodes", "omissions"]) update($(id));
  setNotice("");
  resetResults();
}

/** Shows the job `id`. Without a coordinator, the page keeps its previous content. */
export function renderJob(id, status) {
  const job = status.jobs.find((candidate) => candidate.job === id);
  if (status.coordinator == null) return;
  $("job-private").hidden = !token || !job;
  if (!job) return setNotice(`There is no job ${id}.`);
  renderProgress(job);
  if (!token) return setNotice(NO_TOKEN);
  renderActions(job);
  $("mistakes-filter").hidden = job.accuracy == null;
  $("tiles").classList.toggle("unjudged", job.accuracy == null);
  refreshResults();
  if (!isLoadingDetails) loadDetails(id, status.devices);
}
