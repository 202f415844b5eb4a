// Turns the HTML of a tile, which the node has drawn, into an element that loads its image.

import { element } from "../dom.js";

/** Loads an image only when it comes near the viewport. */
const lazyLoader = new IntersectionObserver(
  (entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      lazyLoader.unobserve(target);
      target.loadImage();
    }
  },
  { rootMargin: "600px" },
);

/** Creates a tile that shows the image whose URL `loadImage` resolves with, if any. */
export function createTile(html, loadImage) {
  // The node's template has escaped all labels and file names.
  const tile = element("div", { innerHTML: html }).firstElementChild;
  const image = tile.querySelector("img");
  if (!image) return tile;
  image.loadImage = async () => {
    try {
      const url = await loadImage();
      if (url) image.src = url;
      else image.remove();
    } catch (error) {
      image.parentElement.replaceChildren(element("i", {}, `no preview: ${error.message}`));
    }
  };
  lazyLoader.observe(image);
  return tile;
}
