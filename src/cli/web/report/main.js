// The script of `classify --report`. The report inlines it, after the modules that it imports.

import { $, element } from "../../../http/web/dom.js";
import { createTile } from "../../../http/web/gallery.js";

/** How many tiles a section shows until it is expanded. */
const COLLAPSED_TILES = 20;
const NOT_SURE = "not sure";
const WEAK_MATCH = "weak match";

const formatNumber = (value) => value.toLocaleString("en");
const { folder, model, images } = JSON.parse($("data").textContent);

/** Returns the text on the picture. It expresses doubt about the label in the heading. */
function badgeText(label, confidence) {
  if (confidence == null || confidence >= 0.9 || [NOT_SURE, WEAK_MATCH].includes(label)) return "";
  return confidence >= 0.5 ? "likely" : "perhaps";
}

function tileOf({ file, label, confidence, error, thumbnail }) {
  const loadImage = thumbnail && (() => `data:image/jpeg;base64,${thumbnail}`);
  const href = new URL(file.split("/").map(encodeURIComponent).join("/"), folder);
  return createTile({ file, error, loadImage, badge: badgeText(label, confidence), href });
}

/** A part of the report: a heading with a count, its content, and a button that leads to it. */
class Part {
  #counts = [element("span", { className: "dim" }), element("span", { className: "dim" })];

  constructor(title, headingTag, ...content) {
    const heading = element(headingTag, { title, tabIndex: -1 }, `${title} `, this.#counts[0]);
    this.root = element("section", {}, heading, ...content);
    const name = element("span", {}, title);
    this.button = element("button", { type: "button", title }, name, " ", this.#counts[1]);
    this.button.onclick = () => {
      this.root.scrollIntoView();
      heading.focus({ preventScroll: true });
    };
  }

  /** Shows the number of matching images, or hides the part if there is none. */
  setCount(count) {
    this.root.hidden = count === 0;
    this.button.hidden = count === 0;
    for (const node of this.#counts) node.textContent = formatNumber(count);
  }
}

// Labels and groups both return `{ root, buttons, filter }`. `filter` hides the tiles that its
// predicate rejects, and returns the number of the others.

function createLabel(members) {
  const { group, label = "Without a label" } = members[0];
  members.sort((a, b) => a.confidence - b.confidence);
  const entries = members.map((image) => ({
    confidence: image.confidence ?? 0,
    searchText: `${group ?? ""}\n${label}\n${image.file}`.toLowerCase(),
    tile: tileOf(image),
  }));
  const moreButton = element("button", { type: "button", className: "more" });
  const tiles = element("div", { className: "tiles" }, ...entries.map((entry) => entry.tile));
  const part = new Part(label, group ? "h3" : "h2", tiles, moreButton);
  part.button.className = group ? "nested" : "";
  let limit = COLLAPSED_TILES;
  moreButton.onclick = () => {
    limit = Infinity;
    applyFilter();
  };
  const filter = (isMatch) => {
    const matches = entries.filter(isMatch);
    const shown = new Set(matches.slice(0, limit));
    for (const entry of entries) entry.tile.hidden = !shown.has(entry);
    moreButton.hidden = matches.length <= limit;
    moreButton.textContent = `Show ${formatNumber(matches.length - shown.size)} more`;
    part.setCount(matches.length);
    return matches.length;
  };
  return { root: part.root, buttons: [part.button], filter };
}

function createGroup(members) {
  const labels = partition(members, (image) => image.label).map(createLabel);
  const content = element("div", {}, ...labels.map((label) => label.root));
  const part = new Part(members[0].group, "h2", content);
  part.root.className = "group";
  const filter = (isMatch) => {
    const count = filterAll(labels, isMatch);
    part.setCount(count);
    return count;
  };
  const buttons = [part.button, ...labels.flatMap((label) => label.buttons)];
  return { root: part.root, buttons, filter };
}

const filterAll = (parts, isMatch) => parts.reduce((sum, part) => sum + part.filter(isMatch), 0);

/** Splits images by `keyOf`. The largest part comes first, and `not sure` and errors come last. */
function partition(members, keyOf) {
  const parts = new Map();
  for (const image of members) {
    const key = keyOf(image);
    if (!parts.has(key)) parts.set(key, []);
    parts.get(key).push(image);
  }
  const rank = ([{ label }]) => [WEAK_MATCH, NOT_SURE, undefined].indexOf(label);
  return [...parts.values()].sort((a, b) => rank(a) - rank(b) || b.length - a.length);
}

/** Returns the groups, and the labels that have none. Such a label may be named like a group. */
function createSections() {
  const keyOf = ({ group, label }) => JSON.stringify(group ? { group } : { label });
  const create = (members) => (members[0].group ? createGroup(members) : createLabel(members));
  return partition(images, keyOf).map(create);
}

function applyFilter() {
  const terms = $("words").value.toLowerCase().split(/\s+/);
  const threshold = Number($("limit").value);
  const isMatch = ({ confidence, searchText }) =>
    confidence < threshold && terms.every((term) => searchText.includes(term));
  const total = filterAll(sections, isMatch);
  $("count").textContent = total === images.length ? "" : `${formatNumber(total)} found`;
}

const sections = createSections();
$("data").remove();
document.querySelector("main").append(...sections.map((section) => section.root));
document.querySelector("nav").append(...sections.flatMap((section) => section.buttons));
$("title").textContent = `${formatNumber(images.length)} photographs`;
$("title").title = `Labels by the model ${model}`;
$("words").oninput = applyFilter;
$("limit").onchange = applyFilter;
document.querySelector("form").onsubmit = (event) => event.preventDefault();
applyFilter();
