// Formatting of numbers, sizes, durations and jobs.

const BYTE_UNITS = ["bytes", "kB", "MB", "GB", "TB"];
// Red is left out, because it marks failures.
const JOB_COLORS = ["#3b82c4", "#d9822b", "#2c9a6a", "#a05fb4", "#1a9fb0", "#7a8b2f"];

export const formatNumber = (value) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 100 ? 1 : 0 });

export const formatPercent = (fraction) => `${Math.round(100 * fraction)} %`;

/** Formats the accuracy that a job has counted. Returns null if it may be of training images. */
export const formatAccuracy = ({ accuracy, may_be_trained }) =>
  accuracy == null || may_be_trained ? null : `accuracy ${(100 * accuracy).toFixed(2)} %`;

export const formatRate = (rate) => `${formatNumber(rate)}\u00a0images/s`;

/** Orders nodes by their names, with `n9` before `n10`. */
export const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });

// Returns the exact or the estimated number of a job's inputs, or else the number listed so far.
export const expectedTotal = (job) => job.estimated_total ?? job.total;

export function formatTotal(job) {
  const total = formatNumber(expectedTotal(job));
  if (job.estimated_total != null) return `about ${total}`;
  return job.listing ? `at least ${total}` : total;
}

export const formatCount = (count, noun) =>
  `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;

/**
 * Formats the name of a job's dataset. A list from Python or from a pipe has the placeholder name
 * `DIR/stdin.parquet` or `DIR/stdin.txt`, which is shown as "a list from DIR/".
 */
export const formatDataset = (job) =>
  job.dataset?.replace(/^(.*)\/stdin\.(parquet|txt)$/, "a list from $1/");

export function formatBytes(bytes) {
  let value = bytes;
  let unit = 0;
  while (value >= 1000 && unit < BYTE_UNITS.length - 1) {
    value /= 1000;
    unit += 1;
  }
  return `${formatNumber(value)} ${BYTE_UNITS[unit]}`;
}

export function formatDuration(seconds) {
  if (seconds < 100) return `${formatNumber(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  return `${formatNumber(seconds / 3600)} h`;
}

export const jobColor = (id) => JOB_COLORS[id % JOB_COLORS.length];

export const hasEnded = (job) => ["COMPLETED", "CANCELLED", "FAILED"].includes(job.status);

/** Joins the first few `items`, and counts the others. */
export function formatList(items, separator, limit) {
  const rest = items.length > limit ? ` and ${items.length - limit} more` : "";
  return items.slice(0, limit).join(separator) + rest;
}
