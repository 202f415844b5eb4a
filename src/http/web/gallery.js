// The tiles of a gallery: an image with its label, its boxes or its mask.

import { formatPercent } from "./dashboard/format.js";
import { element, svgElement } from "./dom.js";

const BOX_COLORS = ["#ffd43b", "#69db7c", "#74c0fc", "#ffa8a8", "#e599f7", "#66d9e8", "#ffc078"];
const GOLDEN_ANGLE = 137.508;

/** The color of each class that the page has shown, by label. */
const classColors = new Map();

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

/** Gives each class a color of its own, in the sequence of `class_color` in dlc-model. */
function colorOf(label) {
  if (!classColors.has(label)) {
    const index = classColors.size;
    const hue = ((index * GOLDEN_ANGLE) % 360).toFixed(1);
    classColors.set(label, BOX_COLORS[index] ?? `hsl(${hue}, 100%, ${42 + (index % 2) * 16}%)`);
  }
  return classColors.get(label);
}

/** Returns the `label`, the `color` and the `members` of each class, the most confident first. */
function classesOf(boxes) {
  const groups = [...Map.groupBy(boxes, (box) => box.label)];
  return groups.map(([label, members]) => ({ label, members, color: colorOf(label) }));
}

/** Draws a box, with the `drawing` of its mask, its keypoints or its corners. */
function drawBox({ label, confidence, box: [left, top, right, bottom], drawing }, color) {
  const title = svgElement("title", {}, `${label} ${formatPercent(confidence)}`);
  const group = svgElement("g", { stroke: color, fill: color }, title);
  if (drawing) group.append(svgElement("path", { class: drawing.field, d: drawing.path }));
  // A rotated box replaces the upright box that encloses it.
  if (drawing?.field === "corners") return group;
  group.append(svgElement("rect", { x: left, y: top, width: right - left, height: bottom - top }));
  return group;
}

/**
 * Draws the boxes as an SVG overlay. The overlay is fitted into the tile like the image, so both
 * have the same coordinates.
 */
function drawBoxes([width, height], boxes) {
  const draw = ({ members, color }) => members.map((box) => drawBox(box, color));
  // The most confident box comes first, and must be drawn last.
  const shapes = classesOf(boxes).flatMap(draw).reverse();
  return svgElement("svg", { viewBox: `0 0 ${width} ${height}`, "aria-hidden": true }, ...shapes);
}

function describeClass({ label, members, color }) {
  const amount = members.length > 1 ? `×${members.length}` : formatPercent(members[0].confidence);
  return { text: `${label} ${amount}`, color };
}

function describeArea({ label, fraction, color }) {
  return { text: `${label} ${formatPercent(fraction)}`, color };
}

/** Creates the legend of colors below an image. Captions on the image would hide small boxes. */
function createLegend(entries) {
  const createItem = ({ text, color }) => {
    const item = element("li", {}, text);
    item.style.setProperty("--color", color);
    return item;
  };
  return element("ul", {}, ...entries.map(createItem));
}

function createPicture({ loadImage, size, boxes }) {
  const image = element("img", { alt: "" });
  const picture = element("span", { className: "picture" }, image);
  image.loadImage = async () => {
    try {
      const url = await loadImage();
      if (url) image.src = url;
      else image.remove();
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
 * resolves with, if any. `boxes` are in the pixels of `size`. `truth` corrects a wrong `badge`.
 * `areas` are the classes that are colored in the image.
 */
export function createTile({ file, error, loadImage, badge = "", truth, size, boxes, areas }) {
  const picture =
    error || !loadImage
      ? element("span", { className: "picture" }, element("i", {}, error ?? "no preview"))
      : createPicture({ loadImage, size, boxes });
  const properties = { className: "tile", title: error ? `${file}: ${error}` : file };
  const caption = element("div", {}, file.split("/").pop());
  const tile = element("div", properties, picture, element("b", {}, badge), caption);
  if (truth != null) caption.before(element("div", { className: "truth" }, `true: ${truth}`));
  const legend = size ? classesOf(boxes).map(describeClass) : areas?.map(describeArea);
  if (legend?.length) caption.before(createLegend(legend));
  return tile;
}
