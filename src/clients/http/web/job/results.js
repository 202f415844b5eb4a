// The rows of a job: their figures, and one page of tiles.

import { request } from "../api.js";
import { formatCount, formatNumber } from "../dashboard/format.js";
import { $, element, update } from "../dom.js";
import { currentJob } from "../location.js";
import { barChart } from "./details.js";
import { filterParameters, onFilterChange, renderFilters, resetFilters } from "./filters.js";
import { renderTiles } from "./tiles.js";
import { enlargedView, onLeavingPage } from "./viewer.js";

/** The interval between refreshes of the gallery, long enough to look at the images. */
const REFRESH_PERIOD_MS = 5000;
const BARS_MAX = 10;
/** The errors that say that the rows were deleted or replaced. */
const LOST_ROWS_CODES = ["not_found", "conflict"];

/** The response that is shown, if any. */
let shown = null;
/** Whether the last request has found the job's rows in the cluster. */
let hasRows = false;
let isLoading = false;
let nextRefresh = 0;
/** Counts the requests, so that a late response does not replace a newer one. */
let generation = 0;

export const canDownload = () => hasRows;

function showText(id, ...content) {
  update($(id), ...content);
  $(id).hidden = !content.length;
}

function renderLabels({ labels, label_count, sampled, total, final, moved_to }) {
  // The labels of a sample would be taken for those of the table.
  $("labels-card").hidden = !labels.length || moved_to != null;
  const entry = ({ label, count }) => ({ name: label, value: count, text: formatNumber(count) });
  let scope = final
    ? `${total > 1 ? "all " : ""}${formatCount(total, "row")}`
    : `${formatCount(sampled, "row")} so far`;
  if (sampled < total)
    scope = `the newest ${formatNumber(sampled)} of ${formatCount(total, "row")}`;
  const others =
    label_count > BARS_MAX ? `, beside ${formatCount(label_count - BARS_MAX, "other label")}` : "";
  update(
    $("labels"),
    barChart(labels.slice(0, BARS_MAX).map(entry)),
    element("p", { className: "dim" }, `In ${scope}${others}.`),
  );
}

function describeRange({ rows, skip, matches, total, final, moved_to }, isFiltered) {
  const all = formatCount(total, "row");
  if (!total && moved_to != null) return "The cluster has kept no sample of the rows.";
  if (!total) return final ? "No rows." : "No rows yet.";
  const range = `${formatNumber(skip + 1)} to ${formatNumber(skip + rows.length)}`;
  if (!isFiltered) {
    return moved_to == null ? `${range} of ${all}, newest first.` : `The last ${all}.`;
  }
  const scope = moved_to == null ? all : `the last ${all}`;
  const found = `${formatNumber(matches)} of ${scope} ${matches === 1 ? "matches" : "match"}`;
  return rows.length < matches ? `${found}: here are ${range}.` : `${found}.`;
}

function describeRows(gallery, isFiltered) {
  const { counting, searched, total, search_scope } = gallery;
  if (counting && searched < total) {
    return `Reading the table: ${formatNumber(searched)} of ${formatCount(total, "row")} …`;
  }
  let range = describeRange(gallery, isFiltered);
  if (gallery.pending) range += ` About ${formatNumber(gallery.pending)} more are not written yet.`;
  return search_scope && total ? `${range} Each has its nearest neighbors. ${search_scope}` : range;
}

function renderPager({ skip, matches, page_size }) {
  $("pager").hidden = matches <= page_size && skip === 0;
  // A disabled button would lose the focus.
  $("newer").ariaDisabled = skip === 0;
  $("older-rows").ariaDisabled = skip + page_size >= matches;
  $("first").max = matches;
  if (document.activeElement !== $("first")) $("first").value = skip + 1;
}

function render(job, gallery, isFiltered) {
  const { accuracy, prompt, moved_to, unreadable } = gallery;
  const warning = unreadable ? `Some rows are left out: ${unreadable}` : gallery.warning;
  update($("accuracy"), accuracy ?? "");
  showText("prompt", ...(prompt ? [element("b", {}, "Prompt: "), prompt] : []));
  showText("moved", ...(moved_to ? [`The rows went to ${moved_to}.`] : []));
  showText("rows-warning", ...(warning ? [warning] : []));
  update($("matches"), describeRows(gallery, isFiltered));
  $("expired").hidden = !gallery.images_expired;
  $("tiles").classList.toggle("unjudged", !gallery.has_true_classes);
  renderLabels(gallery);
  renderFilters(gallery);
  renderPager(gallery);
  renderTiles(job, gallery.rows);
}

/**
 * Shows the page after the newest `skip` matches. `of` is the number of all matches, if known.
 * Resolves with whether it has shown that page.
 */
async function load(skip, of) {
  const wasEnlarged = !!enlargedView();
  const job = currentJob();
  const query = filterParameters();
  const isFiltered = query.size > 0;
  if (skip > 0) query.set("skip", skip);
  if (of != null) query.set("of", of);
  generation += 1;
  const own = generation;
  nextRefresh = Infinity;
  isLoading = true;
  const result = await request(`jobs/${job}/gallery?${query}`).catch((error) => error);
  if (own !== generation) return false;
  isLoading = false;
  if (!result.final) nextRefresh = Date.now() + (result.total === 0 ? 0 : REFRESH_PERIOD_MS);
  hasRows = result.moved_to == null && !LOST_ROWS_CODES.includes(result.code);
  if (result instanceof Error) {
    update($("matches"), result.message);
    return false;
  }
  // The user has enlarged an image meanwhile, so the next refresh must wait for that.
  if (enlargedView() && !wasEnlarged) {
    nextRefresh = 0;
    return false;
  }
  shown = result;
  render(job, result, isFiltered);
  // A running job keeps its pauses, because counting takes time from its node.
  if (result.counting && result.final) nextRefresh = 0;
  return true;
}

/** Shows the page at `skip`, which refers to the matches that the shown page has counted. */
function goTo(skip) {
  return skip > 0 ? load(skip, shown.counting ? null : shown.matches) : load(0);
}

/** Turns to the newer page for -1, or the older one for 1. Resolves with whether there is one. */
async function turnPage(direction) {
  const skip = Math.max(0, shown.skip + direction * shown.page_size);
  if (skip === shown.skip || skip >= shown.matches) return false;
  return goTo(skip);
}

/** Reloads the rows if a refresh is due, unless the user has switched off live updates. */
export function refreshResults() {
  // New rows would replace an image that the user has enlarged.
  if (enlargedView() || Date.now() < nextRefresh) return;
  if ($("live").checked || !shown?.total || shown.counting) goTo(shown?.skip ?? 0);
}

/** Replaces the rows by their sample, now that the job's command has freed them. */
export function showFreedRows() {
  if (shown?.moved_to == null && !isLoading && !enlargedView()) load(0);
}

export function resetResults() {
  generation += 1;
  nextRefresh = 0;
  shown = null;
  hasRows = false;
  renderTiles(null, []);
  for (const id of ["matches", "accuracy"]) update($(id));
  for (const id of ["expired", "labels-card", "pager", "prompt", "moved", "rows-warning"]) {
    $(id).hidden = true;
  }
  resetFilters();
}

onFilterChange(() => load(0));
onLeavingPage(turnPage);
$("newer").onclick = () => turnPage(-1);
$("older-rows").onclick = () => turnPage(1);
$("first").onchange = async () => {
  if (await goTo(Math.floor($("first").valueAsNumber || 1) - 1)) $("first").value = shown.skip + 1;
};
