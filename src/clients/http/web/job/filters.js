// The controls that choose which rows of a job are shown.

import { $ } from "../dom.js";

const PREDICTION_CONTROLS = ["label", "below", "mistakes"];

/** Returns the parameters of the chosen filters. An error row has no label, so it ignores those. */
export function filterParameters() {
  if ($("errors").checked) return new URLSearchParams({ errors: true });
  const all = { label: $("label").value, below: $("below").value, mistakes: $("mistakes").checked };
  return new URLSearchParams(Object.entries(all).filter(([, value]) => value));
}

/** Offers the filters that suit `gallery`, the response of `/api/jobs/ID/gallery`. */
export function renderFilters({ labels, has_true_classes }) {
  $("filters").hidden = !labels.length && !$("label").value;
  $("mistakes-filter").hidden = !has_true_classes && !$("mistakes").checked;
  for (const id of PREDICTION_CONTROLS) $(id).disabled = $("errors").checked;
  // Changing the options would close the open list.
  if (document.activeElement === $("label")) return;
  const selected = $("label").value;
  const names = new Set([selected, ...labels.map(({ label }) => label)].filter(Boolean));
  const options = [...names].sort().map((name) => new Option(name, name, false, name === selected));
  $("label").replaceChildren(new Option("All labels", ""), ...options);
}

export function resetFilters() {
  $("filters").hidden = true;
  $("label").replaceChildren();
  $("below").value = "";
  $("mistakes").checked = false;
  $("errors").checked = false;
}

export function onFilterChange(listener) {
  for (const id of [...PREDICTION_CONTROLS, "errors"]) $(id).onchange = listener;
}
