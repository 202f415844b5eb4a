// The buttons that pause, resume and cancel a job, and download its rows.

import { download, request } from "../api.js";
import { hasEnded } from "../dashboard/format.js";
import { $, element, update } from "../dom.js";
import { currentJob } from "../location.js";
import { canDownload } from "./results.js";

const ACTIONS = {
  pause: (id) => request(`jobs/${id}/pause`, { method: "POST" }),
  resume: (id) => request(`jobs/${id}/resume`, { method: "POST" }),
  cancel: (id) =>
    confirm(`Cancel job ${id}? Its finished rows are kept.`) &&
    request(`jobs/${id}`, { method: "DELETE" }),
  download: (id) => download(`jobs/${id}/results.parquet`, `job-${id}.parquet`),
  partial: (id) => download(`jobs/${id}/results.parquet?partial`, `job-${id}-partial.parquet`),
};

const button = (name, text) => element("button", { type: "button", name }, text);

function buttons(job) {
  if (hasEnded(job) && !canDownload()) return [];
  if (job.status === "COMPLETED") return [button("download", "Download Parquet")];
  if (hasEnded(job)) return [button("partial", "Download the rows that exist")];
  const toggle = job.status === "PAUSED" ? button("resume", "Resume") : button("pause", "Pause");
  return [toggle, button("cancel", "Cancel")];
}

export function renderActions(job) {
  update($("job-actions"), ...buttons(job));
}

$("job-actions").onclick = async ({ target }) => {
  const job = currentJob();
  update($("action-error"));
  try {
    await ACTIONS[target.name]?.(job);
  } catch (error) {
    if (job === currentJob()) update($("action-error"), error.message);
  }
};
