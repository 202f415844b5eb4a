// The gallery: groups the photos into sections, and handles selection by mouse.

import { $ } from "/static/dom.js";
import { deselect, select } from "./editing.js";
import { reconcileChildren, Section } from "./section.js";
import {
  allPhotos,
  canClassify,
  isPresent,
  NOT_SURE,
  SOURCE_LOST,
  selection,
  state,
} from "./state.js";
import { photoAt } from "./tile.js";
import { restoreFocus } from "./widgets.js";

/**
 * The kinds of sections, in display order. `found` and `weak` are search results, `own` has a
 * user's label, and `guess` a default one.
 */
const KINDS = ["found", "weak", "own", "guess", "unsure", "waiting", "broken"];

/** The sections in display order, by their key `KIND:TITLE`. */
let sections = new Map();
/** The photo that was clicked last, where a shift-click range starts. */
let anchor = null;
let isFrameRequested = false;

export const allSections = () => [...sections.values()];

function sectionKey({ userLabel, predictedLabel, defaultLabel, digest, error }, isClassified) {
  if (userLabel) return userLabel === NOT_SURE ? "unsure:Not sure" : `own:${userLabel}`;
  if (error) return error === SOURCE_LOST ? "waiting:Add these again" : "broken:Cannot be read";
  const label = isClassified ? predictedLabel : defaultLabel;
  if (!digest || !label) return "waiting:Not sorted yet";
  if (label === NOT_SURE) return "unsure:Not sure";
  return isClassified ? `own:${label}` : `guess:${label}?`;
}

function groupResults({ text, good, weak }) {
  const groups = [
    [`found:${text}`, good.filter(isPresent)],
    ["weak:Weak matches", weak.filter(isPresent)],
  ];
  return new Map(groups.filter(([, members]) => members.length));
}

function groupPhotos() {
  if (state.search) return groupResults(state.search);
  // The least confident predictions come first, and the user's examples last.
  const rank = (photo) => (photo.userLabel ? 2 : (photo.confidence ?? 0));
  const isClassified = canClassify();
  const ranked = allPhotos().sort((a, b) => rank(a) - rank(b));
  return Map.groupBy(ranked, (photo) => sectionKey(photo, isClassified));
}

/** Guesses are ordered by size. Other sections are alphabetical, so that they stay in place. */
function compareGroups(a, b) {
  const byKind = KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind);
  const bySize = a.kind === "guess" ? b.members.length - a.members.length : 0;
  return byKind || bySize || a.key.localeCompare(b.key);
}

export function renderGallery() {
  const focused = document.activeElement;
  const groups = [...groupPhotos()].map(([key, members]) => {
    const [, kind, title] = /(\w+):(.*)/s.exec(key);
    return { key, kind, title, members };
  });
  const previous = sections;
  sections = new Map();
  for (const { key, kind, title, members } of groups.sort(compareGroups)) {
    const section = previous.get(key) ?? new Section(kind, title);
    section.setPhotos(members);
    sections.set(key, section);
  }
  reconcileChildren(
    $("gallery"),
    allSections().map((section) => section.root),
  );
  for (const section of sections.values()) section.renderTiles();
  restoreFocus(focused);
}

function onViewportChange() {
  if (isFrameRequested) return;
  isFrameRequested = true;
  requestAnimationFrame(() => {
    isFrameRequested = false;
    for (const section of sections.values()) {
      if (section.isExpanded) section.renderTiles();
    }
  });
}

/** Returns the shown photos from the anchor to `photo`, inclusive. */
function rangeTo(photo) {
  const shown = allSections().flatMap((section) => section.shownPhotos);
  const ends = [photo, shown.includes(anchor) ? anchor : photo].map((end) => shown.indexOf(end));
  return shown.slice(Math.min(...ends), Math.max(...ends) + 1);
}

function onClick(event) {
  const photo = photoAt(event.target);
  if (!photo || $("viewer").open) return;
  if (event.shiftKey) select(rangeTo(photo));
  else if (selection.has(photo)) deselect([photo]);
  else select([photo]);
  anchor = photo;
}

export function initGallery() {
  $("gallery").onclick = onClick;
  window.onscroll = onViewportChange;
  window.onresize = onViewportChange;
}
