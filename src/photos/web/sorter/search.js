// Search by content (text-to-image), by user label and by file name.

import { $ } from "/static/dom.js";
import { postWithRetry } from "./client.js";
import { reembed } from "./inference.js";
import { baseName } from "./paths.js";
import { notifyError, redrawAll } from "./redraw.js";
import { allPhotos, state } from "./state.js";

const currentQuery = () => $("search").value.trim();

/** Resolves with the photos that show `text`, best match first. Gives up if the query changes. */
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
  return response?.found.flatMap(({ image }) => byDigest.get(image) ?? []) ?? [];
}

function findByName(text, candidates) {
  const needle = text.toLowerCase();
  const isMatch = ({ userLabel, path }) =>
    userLabel?.toLowerCase() === needle || baseName(path).toLowerCase().includes(needle);
  return candidates.filter(isMatch);
}

/** Runs the query in the search field. An empty query ends the search. */
export async function runSearch() {
  const text = currentQuery();
  const candidates = allPhotos();
  const byContent = await findByContent(text, candidates);
  if (text && text !== currentQuery()) return;
  const byName = findByName(text, candidates);
  // A file name such as IMG_12 does not describe any content.
  const isFileName = byName.length > 0 && /[\d_]/.test(text);
  const results = isFileName ? byName : [...new Set([...byName, ...byContent])];
  state.search = text ? { text, results } : null;
  state.notice = "";
  redrawAll();
}

export function initSearch() {
  $("search-form").onsubmit = (event) => {
    event.preventDefault();
    runSearch().catch(notifyError);
  };
  $("search").oninput = () => {
    if (!$("search").value) runSearch().catch(notifyError);
  };
}
