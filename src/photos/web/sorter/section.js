// One section of the gallery. An expanded section is virtualized: only the rows near the viewport
// are in the DOM.

import { $, element } from "/static/dom.js";
import { deselect, select } from "./editing.js";
import { formatNumber } from "./format.js";
import { redrawAll } from "./redraw.js";
import { selection } from "./state.js";
import { renderTile } from "./tile.js";
import { restoreFocus } from "./widgets.js";

/** How many tiles a section shows until it is expanded. */
const COLLAPSED_TILES = 20;
/** The gap between tiles in `gallery.css`, in pixels. */
const GAP = 8;
/** How many rows are rendered beyond each edge of the viewport. */
const OVERSCAN_ROWS = 2;

/** The last measured size of a tile. */
let tileSize = { offsetWidth: 136, offsetHeight: 158 };

/** Returns the number of columns of a full-width section, and the row height in pixels. */
export function measureGrid() {
  const { offsetWidth, offsetHeight } = document.querySelector(".tile") ?? tileSize;
  tileSize = { offsetWidth, offsetHeight };
  const { paddingLeft, paddingRight } = getComputedStyle($("gallery"));
  const width = $("gallery").clientWidth - parseFloat(paddingLeft) - parseFloat(paddingRight);
  return {
    columns: Math.floor((width + GAP) / (offsetWidth + GAP)),
    rowHeight: offsetHeight + GAP,
  };
}

/** Makes `children` the children of `parent`. It moves as few as it can, and keeps the focus. */
export function reconcileChildren(parent, children) {
  const current = [...parent.children];
  const isUnchanged =
    children.length === current.length &&
    children.every((child, index) => child === current[index]);
  if (isUnchanged) return;
  const focused = document.activeElement;
  const kept = new Set(children);
  for (const child of current.filter((child) => !kept.has(child))) {
    child.remove();
    // Release the tile, because its decoded image takes memory.
    if (child.photo && child !== focused) child.photo.tile = undefined;
  }
  for (const [index, child] of children.entries()) {
    const occupant = parent.children[index] ?? null;
    if (occupant !== child) parent.insertBefore(child, occupant);
  }
  restoreFocus(focused);
}

export class Section {
  /** All photos of the section, in display order. */
  photos = [];
  #count = element("span", { className: "dim" });
  #selectAll = element("button", { type: "button" }, "Select all");
  #more = element("button", { type: "button", className: "more" });
  #tiles = element("div", { className: "tiles", role: "listbox", ariaMultiSelectable: true });

  /** `kind` becomes the CSS class. Search results (`found`) start expanded. */
  constructor(kind, title) {
    this.kind = kind;
    this.title = title;
    this.isExpanded = kind === "found";
    const heading = element("h2", { title }, `${title} `, this.#count);
    const header = element("div", { className: "title" }, heading, this.#selectAll);
    this.root = element("section", { className: kind }, header, this.#tiles, this.#more);
    this.#tiles.ariaLabel = title;
    this.#selectAll.ariaLabel = `Select all: ${title}`;
    this.#selectAll.onclick = () => this.#toggleAll();
    this.#more.onclick = () => this.#expand();
  }

  /** The photos that are not hidden behind "Show more". */
  get shownPhotos() {
    return this.isExpanded ? this.photos : this.photos.slice(0, COLLAPSED_TILES);
  }

  setPhotos(photos) {
    this.photos = photos;
    const hiddenCount = photos.length - this.shownPhotos.length;
    this.#count.textContent = formatNumber(photos.length);
    // Weak matches are mostly wrong, so they are selected one by one.
    this.#selectAll.hidden = photos.length < 3 || this.kind === "weak";
    this.#more.hidden = hiddenCount === 0;
    this.#more.textContent = `Show ${formatNumber(hiddenCount)} more`;
  }

  /** Renders the tiles. The section must be in the document. */
  renderTiles() {
    const { start, end } = this.isExpanded
      ? this.#virtualize()
      : { start: 0, end: COLLAPSED_TILES };
    const ariaSetSize = this.photos.length;
    const tiles = this.photos.slice(start, end).map(renderTile);
    for (const [index, tile] of tiles.entries()) {
      Object.assign(tile, { ariaSetSize, ariaPosInSet: start + index + 1 });
    }
    reconcileChildren(this.#tiles, tiles);
    // Roving tabindex: Tab reaches one tile, and the arrow keys reach the others.
    const tabStop = this.#tiles.contains(document.activeElement)
      ? document.activeElement
      : tiles[0];
    for (const tile of tiles) tile.tabIndex = tile === tabStop ? 0 : -1;
  }

  /** Scrolls to the heading, and moves the focus to the first photo. */
  jumpTo() {
    this.root.scrollIntoView();
    this.renderTiles();
    this.#tiles.firstChild?.focus({ preventScroll: true });
  }

  /** Scrolls to the photo at `index` if its tile is not in the DOM. */
  reveal(index) {
    if (this.photos[index].tile?.isConnected) return;
    const { columns, rowHeight } = measureGrid();
    const top = this.#tiles.getBoundingClientRect().top + Math.floor(index / columns) * rowHeight;
    scrollBy(0, top - innerHeight / 2);
    this.renderTiles();
  }

  /** Replaces the rows far from the viewport by padding. Returns the index range of the others. */
  #virtualize() {
    const { columns, rowHeight } = measureGrid();
    const rows = Math.ceil(this.photos.length / columns);
    const topRow = -this.#tiles.getBoundingClientRect().top / rowHeight;
    const clamp = (row) => Math.min(rows, Math.max(0, Math.floor(row)));
    const startRow = clamp(topRow - OVERSCAN_ROWS);
    const endRow = clamp(topRow + innerHeight / rowHeight + OVERSCAN_ROWS + 1);
    this.#tiles.style.padding = `${startRow * rowHeight}px 0 ${(rows - endRow) * rowHeight}px`;
    return { start: startRow * columns, end: endRow * columns };
  }

  #expand() {
    this.isExpanded = true;
    this.root.style.width = "100%";
    redrawAll();
    this.#tiles.firstChild?.focus({ preventScroll: true });
  }

  #toggleAll() {
    if (this.photos.every((photo) => selection.has(photo))) deselect(this.photos);
    else select(this.photos);
  }
}
