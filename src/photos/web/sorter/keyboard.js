// Keyboard shortcuts and navigation.

import { $ } from "/static/dom.js";
import { canUndo, deselect, select, undo } from "./editing.js";
import { allSections } from "./gallery.js";
import { measureGrid } from "./section.js";
import { selection } from "./state.js";
import { openViewer, stepViewer } from "./viewer.js";

const VIEWER_STEPS = { ArrowLeft: -1, ArrowRight: 1 };

/** Moves the focus within a section. With Shift, extends the selection. */
function moveFocus(event, tile) {
  const section = allSections().find(({ root }) => root.contains(tile));
  const shown = section.shownPhotos;
  const from = shown.indexOf(tile.photo);
  const { columns } = measureGrid();
  const destinations = {
    ArrowRight: from + 1,
    ArrowLeft: from - 1,
    ArrowDown: from + columns,
    ArrowUp: from - columns,
    Home: 0,
    End: shown.length - 1,
  };
  const to = destinations[event.key];
  if (to === undefined) return;
  event.preventDefault();
  const photo = shown[to];
  if (!photo) return;
  section.reveal(to);
  tile.tabIndex = -1;
  photo.tile.tabIndex = 0;
  photo.tile.focus();
  if (event.shiftKey) select([tile.photo, photo]);
}

function onTileKey(event, tile) {
  const { key } = event;
  if (key === "Enter") {
    event.preventDefault();
    openViewer(tile.photo);
  } else if (key.length === 1 && key !== " " && selection.size) {
    // Typing starts a label for the selection.
    $("name").focus();
  } else {
    moveFocus(event, tile);
  }
}

function onKeyDown(event) {
  const { key } = event;
  const focused = document.activeElement;
  if ($("viewer").open && focused !== $("viewer-name") && key in VIEWER_STEPS) {
    stepViewer(VIEWER_STEPS[key]);
  }
  if (document.querySelector("dialog[open]")) return;
  if (key === "Escape") {
    deselect([...selection]);
  } else if (event.ctrlKey || event.metaKey) {
    if (key === "z" && canUndo() && !focused.matches("input")) undo();
  } else if (focused.matches(".tile") && !event.altKey) {
    onTileKey(event, focused);
  }
}

export function initKeyboard() {
  document.onkeydown = onKeyDown;
}
