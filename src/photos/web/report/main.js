// The script of `classify --report`. It is inlined into the report, so it cannot import modules.

/** How many tiles a section shows until it is expanded. */
const COLLAPSED_TILES = 20;

const $ = (id) => document.getElementById(id);
const formatNumber = (value) => value.toLocaleString("en");
const { folder, model, images } = JSON.parse($("data").textContent);

/** Creates an element. Labels and file names are untrusted, so strings become text nodes. */
function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children);
  return node;
}

/** Decodes a thumbnail only when it comes near the viewport. */
const lazyLoader = new IntersectionObserver(
  (entries) => {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      target.src = `data:image/jpeg;base64,${target.thumbnail}`;
      lazyLoader.unobserve(target);
    }
  },
  { rootMargin: "600px" },
);

function confidencePrefix(label, confidence) {
  if (confidence == null || label === "not sure") return "";
  if (confidence >= 0.9) return "sure: ";
  return confidence >= 0.5 ? "likely: " : "perhaps: ";
}

function createTile({ file, label, confidence, error, thumbnail }) {
  const preview = thumbnail
    ? element("img", { alt: "", thumbnail })
    : element("i", {}, error ?? "no preview");
  if (thumbnail) lazyLoader.observe(preview);
  const className = confidence < 0.5 ? "warn" : "";
  const prefix = element("span", { className }, confidencePrefix(label, confidence));
  const caption = element("div", {}, prefix, file.split("/").pop());
  const href = new URL(file.split("/").map(encodeURIComponent).join("/"), folder);
  const title = error ? `${file}: ${error}` : file;
  return element("a", { className: "tile", href, target: "_blank", title }, preview, caption);
}

function createSection(label, members) {
  members.sort((a, b) => a.confidence - b.confidence);
  const entries = members.map((image) => ({
    confidence: image.confidence ?? 0,
    searchText: `${label}\n${image.file}`.toLowerCase(),
    tile: createTile(image),
  }));
  const count = element("span", { className: "dim" });
  const moreButton = element("button", { type: "button", className: "more" });
  const heading = element("h2", { title: label }, `${label} `, count);
  const tiles = element("div", { className: "tiles" }, ...entries.map((entry) => entry.tile));
  const root = element("section", {}, heading, tiles, moreButton);
  const section = { root, count, moreButton, entries, limit: COLLAPSED_TILES };
  moreButton.onclick = () => {
    section.limit = Infinity;
    applyFilter();
  };
  return section;
}

/** Returns one section per label, largest first. */
function createSections() {
  const groups = new Map();
  for (const image of images) {
    const label = image.label ?? "Without a label";
    if (!groups.has(label)) groups.set(label, []);
    groups.get(label).push(image);
  }
  const sorted = [...groups].sort(([, a], [, b]) => b.length - a.length);
  return sorted.map(([label, members]) => createSection(label, members));
}

function applyFilter() {
  const terms = $("words").value.toLowerCase().split(/\s+/);
  const threshold = Number($("limit").value);
  let total = 0;
  for (const { root, count, moreButton, entries, limit } of sections) {
    let matches = 0;
    for (const { confidence, searchText, tile } of entries) {
      const isMatch = confidence < threshold && terms.every((term) => searchText.includes(term));
      if (isMatch) matches += 1;
      tile.hidden = !isMatch || matches > limit;
    }
    root.hidden = matches === 0;
    moreButton.hidden = matches <= limit;
    moreButton.textContent = `Show ${formatNumber(matches - limit)} more`;
    count.textContent = formatNumber(matches);
    total += matches;
  }
  $("count").textContent =
    total === images.length ? "The least certain ones come first" : `${formatNumber(total)} found`;
}

const sections = createSections();
$("data").remove();
document.querySelector("main").append(...sections.map((section) => section.root));
$("title").textContent = `${formatNumber(images.length)} photographs`;
$("title").title = `Labels by the model ${model}`;
$("words").oninput = applyFilter;
$("limit").onchange = applyFilter;
document.querySelector("form").onsubmit = (event) => event.preventDefault();
applyFilter();
