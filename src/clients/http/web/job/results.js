// The latest rows of a job: the distribution of their labels, and a gallery.

import { request, requestImage } from "../api.js";
import { formatNumber } from "../dashboard/format.js";
import { $, element, update } from "../dom.js";
import { currentJob } from "../location.js";
import { barChart } from "./details.js";
import { createTile } from "./tiles.js";

/** The interval between refreshes of the gallery, long enough to look at the images. */
const REFRESH_PERIOD_MS = 5000;
const BARS_MAX = 10;

/** The tiles that are shown. A refresh reuses them, to avoid reloading their images. */
let tiles = new Map();
let nextRefresh = 0;
/** Counts the requests, so that a late response does not replace a newer one. */
let generation = 0;

/** Resolves with the URL of a row's image, or with null if the job's images have expired. */
async function imageOf(job, row) {
  if (!$("expired").hidden) return null;
  try {
    return await requestImage(`jobs/${job}/images/${row}`);
  } catch (error) {
    // The images can expire while the page is open.
    if (error.code !== "images_expired" || job !== currentJob()) throw error;
    $("expired").hidden = false;
    return null;
  }
}

function renderTiles(job, rows) {
  const kept = tiles;
  tiles = new Map();
  for (const { row, neighbors, html } of rows) {
    const ids = [row, ...neighbors];
    // A list may name a file several times, and the neighbors of a row change while its job runs.
    const key = ids.join();
    tiles.set(key, kept.get(key) ?? createTile(html, (index) => imageOf(job, ids[index])));
  }
  $("tiles").replaceChildren(...tiles.values());
}

function renderLabels({ labels, sampled }) {
  $("labels-card").hidden = !labels.length;
  $("filters").hidden = !labels.length && !$("label").value;
  const entry = ({ label, count }) => ({ name: label, value: count, text: formatNumber(count) });
  const others =
    labels.length > BARS_MAX ? `, beside ${labels.length - BARS_MAX} other labels` : "";
  const scope = `In the latest ${formatNumber(sampled)} rows${others}.`;
  update(
    $("labels"),
    barChart(labels.slice(0, BARS_MAX).map(entry)),
    element("p", { className: "dim" }, scope),
  );
  // Changing the options would close the open list.
  if (document.activeElement === $("label")) return;
  const selected = $("label").value;
  const names = new Set([selected, ...labels.map(({ label }) => label)].filter(Boolean));
  const options = [...names].sort().map((name) => new Option(name, name, false, name === selected));
  $("label").replaceChildren(new Option("All labels", ""), ...options);
}

function describeMatches({ matches, sampled, search_scope }, isFiltered) {
  if (!sampled) return "No rows yet.";
  if (search_scope) return `The latest rows, each with its nearest neighbors. ${search_scope}`;
  if (!isFiltered) return "The latest rows.";
  return `${formatNumber(matches)} of the latest ${formatNumber(sampled)} rows match.`;
}

async function load() {
  const job = currentJob();
  const mistakes = $("mistakes").checked;
  const filter = Object.entries({ label: $("label").value, below: $("below").value, mistakes });
  const query = new URLSearchParams(filter.filter(([, value]) => value));
  generation += 1;
  const own = generation;
  nextRefresh = Infinity;
  const result = await request(`jobs/${job}/gallery?${query}`).catch((error) => error);
  if (own !== generation) return;
  if (!result.final) nextRefresh = Date.now() + (result.sampled === 0 ? 0 : REFRESH_PERIOD_MS);
  if (result instanceof Error) return update($("matches"), result.message);
  update($("matches"), describeMatches(result, query.size > 0));
  $("expired").hidden = !result.images_expired;
  $("rows-warning").hidden = !result.warning;
  update($("rows-warning"), result.warning ?? "");
  renderLabels(result);
  renderTiles(job, result.rows);
}

/** Reloads the rows if a refresh is due, unless the user has switched off live updates. */
export function refreshResults() {
  // New rows would replace an image that the user has enlarged.
  if ($("tiles").querySelector(".enlarge:checked")) return;
  if (Date.now() >= nextRefresh && ($("live").checked || !tiles.size)) load();
}

export function resetResults() {
  generation += 1;
  nextRefresh = 0;
  renderTiles(null, []);
  update($("matches"));
  $("expired").hidden = true;
  $("labels-card").hidden = true;
  $("label").replaceChildren();
  $("below").value = "";
  $("mistakes").checked = false;
}

$("label").onchange = load;
$("below").onchange = load;
$("mistakes").onchange = load;
