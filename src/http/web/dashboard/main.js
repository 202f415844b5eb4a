// The dashboard: polls `/api/status` and renders it.

import { request } from "../api.js";
import { $ } from "../dom.js";
import { departedMembers, renderEvents } from "./events.js";
import { renderFiles } from "./files.js";
import { renderJobs } from "./jobs.js";
import { renderRates } from "./rates.js";
import { renderRing } from "./ring.js";

const POLL_PERIOD_MS = 1000;
const REQUEST_TIMEOUT_MS = 20_000;

function setHealth(className, textContent) {
  Object.assign($("health"), { className, textContent });
}

function renderHealth(status, departed) {
  const failed = departed.filter((node) => node.state === "failed").map((node) => node.name);
  if (status.coordinator == null) {
    setHealth("bad", "no coordinator: files and jobs wait for a quorum");
  } else if (status.late.length) {
    setHealth("warn", status.late.map((node) => `${node.name} ${node.why}`).join("; "));
  } else if (status.files?.under) {
    setHealth("warn", "repairing replicas");
  } else if (failed.length) {
    setHealth("warn", `running without ${failed.join(", ")}`);
  } else {
    setHealth("good", "healthy");
  }
}

function render(status) {
  document.title = `Cluster, seen by ${status.node}`;
  $("title").textContent = document.title;
  const departed = departedMembers(status);
  renderRing(status.members, departed);
  renderJobs(status);
  renderRates(status.jobs);
  renderFiles(status.files);
  renderEvents(status.events);
  renderHealth(status, departed);
}

async function poll() {
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const status = await request("status", signal).catch((error) => {
    // `fetch` reports a network failure as a `TypeError`.
    const unreachable = "this node does not respond: open the dashboard of another node";
    setHealth("bad", error instanceof TypeError ? unreachable : error.message);
  });
  setTimeout(poll, POLL_PERIOD_MS);
  document.body.classList.toggle("stale", !status);
  if (status) render(status);
}

poll();
