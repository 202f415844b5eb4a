// The form for zero-shot labels, and suggestions for them.

import { $ } from "/static/dom.js";
import { assignLabel, normalizeLabel } from "./editing.js";
import { plural } from "./format.js";
import { reclassify } from "./inference.js";
import { saveLabels } from "./persistence.js";
import { sessionReady } from "./session.js";
import { allLabels, allPhotos, NOT_SURE, state } from "./state.js";
import { renderButtons } from "./widgets.js";

const SUGGESTIONS_MAX = 8;
/** A default label is suggested only if more than one in this many photos has it. */
const SUGGESTION_RARITY_MAX = 50;

function parseLabels(text) {
  // Only assigned labels fix the spelling, so the user can change the case of the others.
  const assigned = new Set(allPhotos().map((photo) => photo.userLabel));
  const known = allLabels().filter((label) => assigned.has(label));
  const labels = [];
  for (const part of text.split(/[,;，、]/))
    labels.push(normalizeLabel(part, [...known, ...labels]));
  return [...new Set(labels)].filter((label) => label && label !== NOT_SURE);
}

/** If exactly one label was replaced, offers to relabel its examples. */
function offerRename(before, after) {
  const removed = before.filter((label) => !after.includes(label));
  const added = after.filter((label) => !before.includes(label));
  if (removed.length !== 1 || added.length !== 1) return;
  const examples = allPhotos().filter((photo) => photo.userLabel === removed[0]);
  const question =
    `You have named ${plural(examples.length, "photograph")} “${removed[0]}”. ` +
    `Change that to “${added[0]}” too?`;
  if (examples.length && confirm(question)) assignLabel(added[0], examples);
}

/** Replaces the zero-shot labels with the comma-separated list in `text`. */
export async function setZeroShotLabels(text) {
  await sessionReady;
  const previous = state.zeroShotLabels;
  const labels = parseLabels(text);
  if (labels.join() === previous.join()) return;
  state.zeroShotLabels = labels;
  $("labels").value = labels.join(", ");
  offerRename(previous, labels);
  saveLabels();
  state.notice = "";
  reclassify();
}

/**
 * Returns the most frequent default labels that the user's labels do not cover. A user's label
 * covers the default label that most of its photos have.
 */
function suggestLabels() {
  const all = allPhotos();
  const covered = allLabels().map((label) => label.toLowerCase());
  const counts = new Map();
  const recognized = all.filter(({ defaultLabel }) => defaultLabel && defaultLabel !== NOT_SURE);
  const classOf = (photo) => photo.userLabel ?? photo.predictedLabel ?? NOT_SURE;
  for (const [label, members] of Map.groupBy(recognized, classOf)) {
    const groups = [...Map.groupBy(members, (photo) => photo.defaultLabel)];
    groups.sort(([, a], [, b]) => b.length - a.length);
    if (label !== NOT_SURE) covered.push(groups[0][0]);
    for (const [defaultLabel, { length }] of groups) {
      counts.set(defaultLabel, (counts.get(defaultLabel) ?? 0) + length);
    }
  }
  return [...counts]
    .filter(([, count]) => count > all.length / SUGGESTION_RARITY_MAX)
    .filter(([label]) => !covered.some((other) => other.startsWith(label)))
    .sort(([, a], [, b]) => b - a)
    .slice(0, SUGGESTIONS_MAX)
    .map(([label]) => label)
    .sort();
}

function acceptSuggestion(label) {
  setZeroShotLabels(`${$("labels").value}, ${label}`);
  $("labels-form").querySelector("button").focus();
}

export function renderSuggestions() {
  const suggestions = suggestLabels();
  $("suggestions").hidden = !suggestions.length;
  renderButtons($("suggestions"), suggestions, acceptSuggestion, "+ ");
}

export function initLabels() {
  const submit = (event) => {
    event.preventDefault();
    setZeroShotLabels($("labels").value);
  };
  $("labels-form").onsubmit = submit;
  $("labels").onchange = submit;
}
