// The tiles of a gallery: an image with its label or its boxes.

import { element, svgElement } from "./dom.js";

const BOX_COLORS = ["#ffd43b", "#69db7c", "#74c0fc", "#ffa8a8", "#e599f7", "#66d9e8", "#ffc078"];
const BOX_LABEL_LENGTH_MAX = 20;
/** The height of a box's label, as a fraction of the image's longer side. */
const BOX_LABEL_HEIGHT = 0.06;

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

export const formatPercent = (fraction) => `${Math.round(100 * fraction)} %`;

function colorOf(label) {
  const hash = [...label].reduce((sum, letter) => (31 * sum + letter.codePointAt(0)) % 9973, 0);
  return BOX_COLORS[hash % BOX_COLORS.length];
}

function drawBox({ label, confidence, box: [left, top, right, bottom] }, imageWidth, fontSize) {
  const color = colorOf(label);
  const text = `${[...label].slice(0, BOX_LABEL_LENGTH_MAX).join("")} ${formatPercent(confidence)}`;
  const frame = { x: left, y: top, width: right - left, height: bottom - top, stroke: color };
  // The text runs toward the wider side of the image.
  const anchor = imageWidth - left < right ? { x: right, "text-anchor": "end" } : { x: left };
  const place = { ...anchor, y: top + fontSize, "font-size": fontSize, fill: color };
  return [svgElement("rect", frame), svgElement("text", place, text)];
}

/** The overlay is fitted into the tile like the image, so both have the same coordinates. */
function drawBoxes([width, height], boxes) {
  const fontSize = BOX_LABEL_HEIGHT * Math.max(width, height);
  // The most confident box comes first, and must be drawn last.
  const shapes = boxes.toReversed().flatMap((box) => drawBox(box, width, fontSize));
  return svgElement("svg", { viewBox: `0 0 ${width} ${height}`, "aria-hidden": true }, ...shapes);
}

function createPicture({ loadImage, size, boxes }) {
  const image = element("img", { alt: "" });
  const picture = element("span", { className: "picture" }, image);
  image.loadImage = async () => {
    try {
      image.src = await loadImage();
      if (size) picture.append(drawBoxes(size, boxes));
    } catch (error) {
      picture.replaceChildren(element("i", {}, `no preview: ${error.message}`));
    }
  };
  lazyLoader.observe(image);
  return picture;
}

/**
 * Creates the tile of a `file`. It shows its `error`, or else the image whose URL `loadImage`
 * resolves with. `boxes` are in the pixels of `size`.
 */
export function createTile({ file, error, loadImage, badge = "", size, boxes = [] }) {
  const picture =
    error || !loadImage
      ? element("span", { className: "picture" }, element("i", {}, error ?? "no preview"))
      : createPicture({ loadImage, size, boxes });
  const properties = { className: "tile", title: error ? `${file}: ${error}` : file };
  const caption = element("div", {}, file.split("/").pop());
  return element("div", properties, picture, element("b", {}, badge), caption);
}
