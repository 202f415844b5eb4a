// The status line, the progress bar, and the state of the buttons.

import { $ } from "/static/dom.js";
import { assignLabel, canUndo, labelChoices } from "./editing.js";
import { isZipping, resumeExport } from "./export.js";
import { formatNumber, plural } from "./format.js";
import { arePredictionsCurrent, run } from "./inference.js";
import {
  allPhotos,
  canClassify,
  isPending,
  isPresent,
  NOT_SURE,
  SOURCE_LOST,
  selection,
  state,
} from "./state.js";
import { storage } from "./storage.js";
import { renderViewer } from "./viewer.js";
import { renderButtons, setLiveText } from "./widgets.js";

/** The remaining time is estimated only after this many photos. */
const ESTIMATE_PHOTOS_MIN = 10;
const STORAGE_WARNING =
  "This browser has no room for more: what you do now is lost after a reload. ";

function progressText(done, total) {
  const counter = `${formatNumber(done)} of ${formatNumber(total)}`;
  if (!run.total || done < ESTIMATE_PHOTOS_MIN) return counter;
  const seconds = ((Date.now() - run.startedAt) / 1000 / done) * (total - done);
  if (seconds < 55) return `${counter}, ${10 * Math.ceil(seconds / 10)} seconds left`;
  return `${counter}, ${plural(Math.round(seconds / 60), "minute")} left`;
}

function searchSummary({ good, weak, notices }) {
  const goodCount = good.filter(isPresent).length;
  const weakCount = weak.filter(isPresent).length;
  const found = goodCount ? `Found ${plural(goodCount, "photograph")}.` : "Nothing fits well.";
  const weakNote =
    weakCount === 1 ? "1 weak match follows." : `${formatNumber(weakCount)} weak matches follow.`;
  return [found, ...(weakCount ? [weakNote] : []), ...notices].join(" ");
}

function idleText(all) {
  if (state.search) return searchSummary(state.search);
  const lost = all.filter((photo) => photo.error === SOURCE_LOST).length;
  if (lost) {
    return (
      `The page was closed before it had read ${plural(lost, "photograph")}. ` +
      "Add your photographs again, and it goes on."
    );
  }
  const unsure = all.filter(
    (photo) => !photo.userLabel && photo.predictedLabel === NOT_SURE,
  ).length;
  const unsureNote = unsure ? `, ${formatNumber(unsure)} under “Not sure”` : "";
  return `${plural(all.length, "photograph")}${unsureNote}.`;
}

function statusText(all, { done, total, isSettled }) {
  const message = state.connectionProblem || state.notice;
  if (message) return message;
  if (done < total) return progressText(done, total);
  if (!all.length) return "";
  return isSettled ? idleText(all) : "Sorting …";
}

/** `isSettled` means that no outstanding response can change a label, so exports are allowed. */
function measureProgress(all) {
  const pending = all.filter(isPending).length;
  if (!pending) run.total = 0;
  const total = Math.max(run.total, pending);
  const lacksLabel = (photo) => !photo.userLabel && !photo.predictedLabel && !photo.error;
  const isSettled = !pending && arePredictionsCurrent() && !(canClassify() && all.some(lacksLabel));
  return { done: total - pending, total, isSettled };
}

function renderControls(all, { done, total, isSettled }) {
  const isEmpty = !all.length;
  const isBusy = !isSettled || isZipping();
  document.body.classList.toggle("empty", isEmpty);
  $("empty").hidden = !isEmpty;
  $("exports").hidden = isEmpty;
  $("search-form").hidden = isEmpty;
  $("end-search").hidden = !state.search;
  $("contents").hidden = isEmpty;
  $("save-folders").hidden = !all.some((photo) => photo.isLocal);
  $("publish").hidden = !canClassify();
  for (const id of ["save-folders", "save-table", "publish"]) $(id).disabled = isBusy;
  $("undo").hidden = !canUndo();
  $("selection-bar").hidden = !selection.size;
  $("count").textContent = `${formatNumber(selection.size)} selected:`;
  renderButtons($("known-labels"), labelChoices(), assignLabel);
  $("progress").hidden = !isBusy;
  if (!isZipping()) Object.assign($("progress"), { max: total || 1, value: done });
}

export function renderStatus() {
  const all = allPhotos();
  const progress = measureProgress(all);
  renderControls(all, progress);
  setLiveText($("status"), (storage.hasFailed ? STORAGE_WARNING : "") + statusText(all, progress));
  if ($("viewer").open) renderViewer();
  if (progress.isSettled) resumeExport();
}
