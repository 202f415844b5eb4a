// The tile of one photo: its thumbnail and caption.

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
  tile.replaceChildren(preview, element("div"));
  if (hasThumbnail) lazyLoader.observe(preview);
}

/** Search results are not grouped by label, so their captions name it. */
function captionPrefix({ userLabel, predictedLabel, confidence }) {
  if (userLabel) return state.search ? userLabel : "named";
  if (!predictedLabel || predictedLabel === NOT_SURE) return "";
  return `${state.search ? predictedLabel : describeConfidence(confidence)}: `;
}

function renderCaption(caption, photo) {
  const prefix = captionPrefix(photo);
  const fileName = baseName(photo.path);
  if (caption.textContent === prefix + fileName) return;
  const className = !photo.userLabel && photo.confidence < 0.5 ? "warn" : "";
  caption.replaceChildren(element(photo.userLabel ? "b" : "span", { className }, prefix), fileName);
}

/** Creates or updates the photo's tile, and returns it. */
export function renderTile(photo) {
  photo.tile ??= element("button", { type: "button", className: "tile", role: "option", photo });
  const { tile, path, error } = photo;
  renderPreview(tile, photo);
  renderCaption(tile.lastChild, photo);
  tile.title = error ? `${path}: ${error}` : path;
  tile.ariaSelected = selection.has(photo);
  return tile;
}
