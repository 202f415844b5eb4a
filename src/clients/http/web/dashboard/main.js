// The dashboard: polls `/api/status` and `/api/rates`, and renders the overview or the page of a
// job.

import { request } from "../api.js";
import { $ } from "../dom.js";
import { markJobStale, renderJob, resetJob } from "../job/page.js";
import { currentJob, linkTo } from "../location.js";
import { renderEvents } from "./events.js";
import { renderFiles } from "./files.js";
import { formatList } from "./format.js";
import { renderJobs } from "./jobs.js";
import { renderLoad } from "./load.js";
import { renderRates } from "./rates.js";
import { renderRing } from "./ring.js";

const POLL_PERIOD_MS = 1000;
/** Figures are no longer fresh once the coordinator has not confirmed them for this long. */
const FRESH_TIME_MS = 5000;
/** The headline names at most this many nodes. */
const NODES_NAMED = 3;

/** The latest status. */
let latest;
/** Marks the page as stale, unless newer figures arrive first. A request can hang for long. */
let staleTimer;

function setStaleSince(time) {
  document.body.classList.toggle("stale", time != null);
  $("stale").hidden = time == null;
  if (time == null) return;
  $("stale").textContent =
    `No fresh figures of jobs or files since ${time.toLocaleTimeString("en-GB")}.`;
  if ($("health").className === "good") setHealth("warn", "waiting for the cluster …");
  markJobStale();
}

function setHealth(className, textContent) {
  Object.assign($("health"), { className, textContent });
}

function renderHealth(status, departed) {
  const failed = departed.filter((node) => node.state === "failed").map((node) => node.name);
  if (status.coordinator == null) {
    setHealth("bad", "no coordinator: files and jobs wait for a quorum");
  } else if (status.late.length) {
    const reasons = status.late.map((node) => `${node.name} ${node.why}`);
    setHealth("warn", formatList(reasons, "; ", NODES_NAMED));
  } else if (status.files?.under) {
    setHealth("warn", "repairing replicas");
  } else if (failed.length) {
    setHealth("warn", `running without ${formatList(failed, ", ", NODES_NAMED)}`);
  } else {
    setHealth("good", "healthy");
  }
}

function render(status) {
  const job = currentJob();
  document.title = job == null ? `Cluster, seen by ${status.node}` : `Job ${job}`;
  $("title").textContent = document.title;
  $("overview").hidden = job != null;
  $("job").hidden = job == null;
  Object.assign($("back"), { hidden: job == null, href: linkTo(null) });
  if (job != null) renderJob(job, status);
  const departed = status.departed.map((node) => ({ ...node, role: "member" }));
  renderRing(status.members, departed);
  $("failover").textContent = status.failover;
  $("failover").className = status.survives_failure ? "dim" : "warn";
  renderLoad(status);
  renderJobs(status);
  renderRates(status.rates, status.jobs);
  renderFiles(status.files);
  renderEvents(status);
  renderHealth(status, departed);
}

async function requestStatus() {
  const status = await request("status");
  return { ...status, rates: await request("rates") };
}

async function poll() {
  const status = await requestStatus().catch((error) => {
    // `fetch` reports a network failure as a `TypeError`.
    const unreachable = "this node does not respond: open the dashboard of another node";
    setHealth("bad", error instanceof TypeError ? unreachable : error.message);
  });
  setTimeout(poll, POLL_PERIOD_MS);
  if (!status) return;
  if (status.coordinator != null) {
    setStaleSince(null);
    clearTimeout(staleTimer);
    staleTimer = setTimeout(setStaleSince, FRESH_TIME_MS, new Date());
  }
  latest = status;
  render(status);
}

addEventListener("hashchange", () => {
  resetJob();
  if (latest) render(latest);
  if (!$("stale").hidden) markJobStale();
});
poll();
