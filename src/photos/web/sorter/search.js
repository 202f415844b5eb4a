// Search by content (text-to-image), by user label and by file name.

import { $ } from "/static/dom.js";
import { postWithRetry } from "./client.js";
import { reembed } from "./inference.js";
import { baseName } from "./paths.js";
import { notifyError, redrawAll } from "./redraw.js";
import { allPhotos, state } from "./state.js";

/** Weak matches fill the results up to this many photos. Good matches are never cut off. */
const RESULTS_MIN = 20;

const toSentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;
const currentQuery = () => $("search").value.trim();

/**
 * Ranks the photos by how well they show `text`. Resolves with `{ good, weak, notices }`, best
 * match first. Gives up if the query changes.
 */
async function findByContent(text, candidates) {
  const embedded = candidates.filter((photo) => photo.digest);
  const body = JSON.stringify({ text, images: embedded.map((photo) => photo.digest) });
  const isNeeded = () => text && text === currentQuery();
  const response = await postWithRetry("find", body, isNeeded).catch((error) => {
    if (!error.missing) throw error;
    reembed(error.missing);
    throw new Error("The photographs are looked at again. Search when that is done.");
  });
  const byDigest = Map.groupBy(embedded, (photo) => photo.digest);
  const photosOf = (matches) => matches.flatMap(({ image }) => byDigest.get(image) ?? []);
  const { found = [], notices = [] } = response ?? {};
  return {
    good: photosOf(found.filter((match) => !match.weak)),
    weak: photosOf(found.filter((match) => match.weak)),
    notices: notices.map(toSentence),
  };
}

function findByName(text, candidates) {
  const needle = text.toLowerCase();
  const isMatch = ({ userLabel, path }) =>
    userLabel?.toLowerCase() === needle || baseName(path).toLowerCase().includes(needle);
  return candidates.filter(isMatch);
}

/** Merges the results of both searches. A match by name is always a good one. */
function mergeResults(text, byName, byContent) {
  // A file name such as IMG_12 does not describe any content.
  const isFileName = byName.length > 0 && /[\d_]/.test(text);
  if (isFileName) return { text, good: byName, weak: [], notices: [] };
  const good = new Set([...byName, ...byContent.good]);
  const weak = new Set(byContent.weak.filter((photo) => !good.has(photo)));
  const weakCount = Math.max(0, RESULTS_MIN - good.size);
  return { text, good: [...good], weak: [...weak].slice(0, weakCount), notices: byContent.notices };
}

/** Runs the query in the search field. An empty query ends the search. */
export async function runSearch() {
  const text = currentQuery();
  const candidates = allPhotos();
  const byContent = await findByContent(text, candidates);
  if (text && text !== currentQuery()) return;
  state.search = text ? mergeResults(text, findByName(text, candidates), byContent) : null;
  state.notice = "";
  redrawAll();
}

export function initSearch() {
  $("search-form").onsubmit = (event) => {
    event.preventDefault();
    runSearch().catch(notifyError);
  };
  $("end-search").onclick = () => {
    $("search").value = "";
    $("search-form").querySelector("button").focus();
    runSearch().catch(notifyError);
  };
  $("search").oninput = () => {
    if (!$("search").value) runSearch().catch(notifyError);
  };
}
