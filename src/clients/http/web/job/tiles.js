// Turns the HTML of a tile, which the node has drawn, into an element that loads its images.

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

/** Creates a tile whose images have the URLs that `loadImage(index)` resolves with, if any. */
export function createTile(html, loadImage) {
  // The node's template has escaped all labels and file names.
  const tile = element("div", { innerHTML: html }).firstElementChild;
  for (const [index, image] of tile.querySelectorAll("img").entries()) {
    loadLazily(image, () => loadImage(index));
  }
  return tile;
}

function loadLazily(image, loadImage) {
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
}
