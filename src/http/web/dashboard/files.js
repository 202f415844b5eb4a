// The summary of SDFS: stored versions and their replication.

import { $, element } from "../dom.js";
import { formatBytes, formatDuration, formatNumber } from "./format.js";

function replication({ under, missing_bytes, eta_s }) {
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
  $("files").replaceChildren(
    element("div", { className: "big" }, formatNumber(files.count)),
    element("div", { className: "dim" }, `versions, ${formatBytes(files.bytes)}`),
    replication(files),
  );
}
