// The tile of one photo: its thumbnail, a badge on it, and its file name.

import { element } from "/static/dom.js";
import { describeConfidence } from "./format.js";
import { baseName } from "./paths.js";
import { loadThumbnail } from "./persistence.js";
import { NOT_SURE, selection, state } from "./state.js";
import { toDataUrl } from "./thumbnails.js";

/** Loads a thumbnail only when it comes near the viewport. */
const lazyLoader = new IntersectionObserver(
  (entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      lazyLoader.unobserve(target);
      loadThumbnail(target.photo).then((jpeg) => {
        if (jpeg) target.src = toDataUrl(jpeg);
      });
    }
  },
  { rootMargin: "600px" },
);

/** Returns the photo whose tile contains `target`, if any. */
export const photoAt = (target) => target.closest(".tile")?.photo;

function renderPreview(tile, photo) {
  const hasThumbnail = Boolean(photo.thumbnail || photo.digest);
  const placeholder = hasThumbnail ? null : (photo.error ?? "");
  if (tile.placeholder === placeholder) return;
  tile.placeholder = placeholder;
  const preview = hasThumbnail
    ? element("img", { alt: "", decoding: "async", photo })
    : element("i", {}, placeholder);
  tile.replaceChildren(preview, element("b"), element("div", {}, baseName(photo.path)));
  if (hasThumbnail) lazyLoader.observe(preview);
}

/**
 * Returns the text on the picture. Under a label's heading, it only has to express doubt. Search
 * results are not grouped by label, so their badges name it.
 */
function badgeText(photo) {
  const { userLabel, predictedLabel, confidence } = photo;
  if (state.search?.weak.includes(photo)) return "weak match";
  if (userLabel) return state.search ? userLabel : "named";
  if (!predictedLabel || predictedLabel === NOT_SURE) return "";
  if (state.search) return predictedLabel;
  const word = describeConfidence(confidence);
  return word === "sure" ? "" : word;
}

function renderBadge(badge, photo) {
  const text = badgeText(photo);
  if (badge.textContent !== text) badge.textContent = text;
  badge.className = photo.userLabel && !state.search ? "named" : "";
}

/** Creates or updates the photo's tile, and returns it. */
export function renderTile(photo) {
  photo.tile ??= element("button", { type: "button", className: "tile", role: "option", photo });
  const { tile, path, error } = photo;
  renderPreview(tile, photo);
  renderBadge(tile.children[1], photo);
  tile.title = error ? `${path}: ${error}` : path;
  tile.ariaSelected = selection.has(photo);
  return tile;
}
