// Selecting, labeling and removing photos, with undo.

import { $ } from "/static/dom.js";
import { embed, reclassify } from "./inference.js";
import { loadThumbnail, savePhotos, saveThumbnails } from "./persistence.js";
import { notify, redrawAll, scheduleRedraw } from "./redraw.js";
import {
  allLabels,
  allPhotos,
  isPending,
  isPresent,
  NOT_SURE,
  photos,
  selection,
  state,
} from "./state.js";

const LABEL_LENGTH_MAX = 60;
const LABEL_BUTTONS_MAX = 16;

/** One entry per edit: a map from the affected photos to their previous user labels. */
const undoStack = [];

export const canUndo = () => undoStack.length > 0;

/** Returns the labels that are offered as buttons. */
export const labelChoices = () => allLabels().slice(0, LABEL_BUTTONS_MAX).sort();

/** Cleans up a typed label. If it differs from a known label only in case, returns that one. */
export function normalizeLabel(text, known = allLabels()) {
  const label = text
    .replace(/[\s\p{Cc}]+/gu, " ")
    .trim()
    .slice(0, LABEL_LENGTH_MAX)
    .toWellFormed();
  return [NOT_SURE, ...known].find((other) => other.toLowerCase() === label.toLowerCase()) ?? label;
}

function onSelectionChange(changed) {
  for (const photo of changed) {
    if (photo.tile) photo.tile.ariaSelected = selection.has(photo);
  }
  notify("");
  // The gallery was frozen while there was a selection.
  if (!selection.size) scheduleRedraw();
}

export function select(targets) {
  for (const photo of targets) selection.add(photo);
  onSelectionChange(targets);
}

export function deselect(targets) {
  for (const photo of targets) selection.delete(photo);
  onSelectionChange(targets);
}

function commit(changed) {
  savePhotos(changed);
  if (!$("viewer").open) selection.clear();
  state.notice = "";
  reclassify();
  redrawAll();
  // The focused button may have been hidden.
  if (!document.activeElement.checkVisibility()) {
    document.querySelector(".tile")?.focus({ preventScroll: true });
  }
}

function edit(targets, change) {
  undoStack.push(new Map(targets.map((photo) => [photo, photo.userLabel])));
  targets.forEach(change);
  commit(targets);
}

export function assignLabel(text, targets = [...selection]) {
  const userLabel = normalizeLabel(text);
  $("name").value = "";
  $("viewer-name").value = "";
  if (userLabel) edit(targets, (photo) => Object.assign(photo, { userLabel }));
}

async function removePhotos(targets) {
  // Undo needs the thumbnails, which are about to be deleted from storage.
  await Promise.all(
    targets.map(async (photo) => {
      photo.thumbnail = await loadThumbnail(photo);
    }),
  );
  edit(targets, (photo) => photos.delete(photo.key));
  saveThumbnails(targets);
}

export function undo() {
  const previous = undoStack.pop();
  const changed = [...previous.keys()];
  const removed = changed.filter((photo) => !isPresent(photo));
  for (const [photo, userLabel] of previous)
    photos.set(photo.key, Object.assign(photo, { userLabel }));
  saveThumbnails(removed);
  embed(removed.filter(isPending));
  commit(changed);
}

export function initEditing() {
  $("selection-bar").onsubmit = (event) => {
    event.preventDefault();
    if ($("name").value.trim()) assignLabel($("name").value);
    else $("name").focus();
  };
  $("remove").onclick = () => removePhotos([...selection]);
  $("clear").onclick = () => removePhotos(allPhotos());
  $("select-none").onclick = () => deselect([...selection]);
  $("undo").onclick = undo;
}
