// The summary of SDFS: stored versions and their replication.

import { $, element } from "../dom.js";
import { formatBytes, formatDuration, formatNumber } from "./format.js";

function replication({ under, copies, missing_bytes, eta_s }) {
  if (under === 0 && copies === 1) {
    return element("span", { className: "warn" }, "only one copy of each: add nodes");
  }
  if (under === 0) return element("span", { className: "good" }, "fully replicated");
  const remaining = eta_s ? `, ${formatDuration(eta_s)} left` : "";
  const text = `${formatNumber(under)} under-replicated: ${formatBytes(missing_bytes)}${remaining}`;
  return element("span", { className: "warn" }, text);
}

export function renderFiles(files) {
  if (!files) {
    $("files").replaceChildren(
      element("span", { className: "warn" }, "unknown without a coordinator"),
    );
    return;
  }
  const noun = files.count === 1 ? "version" : "versions";
  $("files").replaceChildren(
    element("div", { className: "big" }, formatNumber(files.count)),
    element("div", { className: "dim" }, `${noun}, ${formatBytes(files.bytes)}`),
    replication(files),
  );
}
