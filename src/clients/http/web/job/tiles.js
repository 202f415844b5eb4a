// Shows the tiles that the node has drawn, and loads their images.

import { requestImage } from "../api.js";
import { $, element } from "../dom.js";
import { currentJob } from "../location.js";

/** The tiles that are shown. A refresh keeps them, with their images and the focus. */
let tiles = new Map();

/** Loads an image only when it comes near the viewport. */
const lazyLoader = new IntersectionObserver(
  (entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) loadThumbnail(target);
  },
  { rootMargin: "600px" },
);

async function loadThumbnail(image) {
  if (image.dataset.isRequested) return;
  image.dataset.isRequested = true;
  lazyLoader.unobserve(image);
  if (!$("expired").hidden) return image.remove();
  try {
    const url = await requestImage(image.dataset.path);
    // The enlarged view may have loaded its image first.
    image.src ||= url;
  } catch (error) {
    // The images can expire while the page is open.
    if (error.code === "images_expired" && image.dataset.job === String(currentJob())) {
      $("expired").hidden = false;
      image.remove();
    } else if (!image.src) {
      image.replaceWith(element("i", {}, `no preview: ${error.message}`));
    }
  }
}

/** Loads all images of a page that is to stay, before the node forgets its rows. */
function loadAllUnlessLive() {
  if (!$("live").checked) $("tiles").querySelectorAll("img").forEach(loadThumbnail);
}

/** Gives an enlarged `image` its larger version. If that fails, the thumbnail stays. */
export async function loadLargeImage(image) {
  if (image.dataset.isLarge) return;
  const url = await requestImage(`${image.dataset.path}?large`).catch(() => null);
  if (!url) return;
  image.src = url;
  image.dataset.isLarge = true;
}

function createTile(job, { row, neighbors, html }) {
  // The node's template has escaped all labels and file names.
  const tile = element("div", { innerHTML: html }).firstElementChild;
  const ids = [row, ...neighbors];
  for (const [index, image] of tile.querySelectorAll("img").entries()) {
    Object.assign(image.dataset, { job, path: `jobs/${job}/images/${ids[index]}` });
    lazyLoader.observe(image);
  }
  // An image can be the neighbor of several rows, so the id of its view need not be unique.
  for (const button of tile.querySelectorAll("[popovertarget]")) {
    button.popoverTargetElement = button.closest("[popover]");
  }
  return tile;
}

/** Shows the `rows` of a gallery's response. */
export function renderTiles(job, rows) {
  const grid = $("tiles");
  const focused = [...grid.children].findIndex((tile) => tile.contains(document.activeElement));
  const kept = tiles;
  tiles = new Map();
  for (const row of rows) {
    let key = `${row.row} ${row.html}`;
    // A list may name a file several times.
    while (tiles.has(key)) key += " again";
    tiles.set(key, kept.get(key) ?? createTile(job, row));
  }
  for (const [key, tile] of kept) if (!tiles.has(key)) tile.remove();
  // Moving an element would take the focus from it, so only those that are out of place move.
  for (const [index, tile] of [...tiles.values()].entries()) {
    if (grid.children[index] !== tile) grid.insertBefore(tile, grid.children[index] ?? null);
  }
  if (focused >= 0 && !grid.contains(document.activeElement)) {
    const successor = grid.children[focused] ?? grid.lastElementChild;
    successor?.querySelector("button, [tabindex]")?.focus({ preventScroll: true });
  }
  loadAllUnlessLive();
}

$("live").onchange = loadAllUnlessLive;
