// Downloads of the result: a ZIP archive or a CSV table.

import { $, element } from "/static/dom.js";
import { formatNumber, plural } from "./format.js";
import { archiveEntries } from "./layout.js";
import { notify, notifyError, redrawStatus } from "./redraw.js";
import { allPhotos, canClassify, finalLabel, state } from "./state.js";
import { createZip } from "./zip.js";

/** The status line is updated once per this many archived files. */
const PROGRESS_STEP = 50;
/** Tells Excel that a CSV file is UTF-8. */
const BYTE_ORDER_MARK = "\uFEFF";

let isZipRunning = false;
/** Whether the archive was requested while labels could still change. */
let isZipDeferred = false;

export const isZipping = () => isZipRunning;

function download(fileName, content, hint = "") {
  element("a", { href: URL.createObjectURL(new Blob([content])), download: fileName }).click();
  notify(`${fileName} is in your downloads. ${hint}`);
}

function showZipProgress(done, total) {
  Object.assign($("progress"), { max: total, value: done });
  if (done % PROGRESS_STEP !== 0) return;
  state.notice = `Packing the folders: ${formatNumber(done)} of ${formatNumber(total)}`;
  $("status").textContent = state.notice;
}

async function saveZip() {
  // A reselected folder may contain new photos, which must be classified first.
  isZipDeferred = $("save-folders").disabled;
  if (isZipDeferred) return;
  const entries = archiveEntries(allPhotos().filter((photo) => photo.source instanceof Blob));
  const hint = canClassify()
    ? "Open it: it has a folder for each name."
    : "It has a folder for each guess. For fewer folders, write your own names, and save again.";
  isZipRunning = true;
  showZipProgress(0, entries.length);
  redrawStatus();
  await createZip(entries, (done) => showZipProgress(done, entries.length))
    .then((archive) => download("sorted.zip", archive, hint))
    .catch(notifyError);
  isZipRunning = false;
  redrawStatus();
}

/** Saves the archive if it was waiting for the labels. */
export function resumeExport() {
  if (isZipDeferred) saveZip();
}

/** Saves the archive. Only thumbnails survive a reload, so it may first ask for the originals. */
export function saveFolders() {
  const local = allPhotos().filter((photo) => photo.isLocal);
  const missing = local.filter((photo) => !photo.source);
  if (!missing.length) {
    $("reselect").close();
    saveZip();
    return;
  }
  $("reselect-text").textContent =
    "After a reload, this page has only small copies. Show it your files again: it needs " +
    `${plural(missing.length, "photograph")}, such as ${missing[0].path}.`;
  $("save-partial").hidden = missing.length === local.length;
  if (!$("reselect").open) $("reselect").showModal();
}

/** Quotes a CSV field (RFC 4180), and keeps spreadsheets from evaluating it as a formula. */
function csvField(value) {
  const text = String(value).replace(/^[=+\-@\t\r]/, "'$&");
  return /[",;\n\r]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

function saveTable() {
  const rows = allPhotos().map((photo) => {
    const confidence = photo.userLabel ? 1 : (photo.confidence?.toFixed(3) ?? "");
    return [photo.path, finalLabel(photo), confidence].map(csvField).join(",");
  });
  const lines = ["file,label,confidence", ...rows];
  download("labels.csv", `${BYTE_ORDER_MARK}${lines.join("\r\n")}\r\n`);
}

export function initExport() {
  $("save-folders").onclick = saveFolders;
  $("save-partial").onclick = saveZip;
  $("save-table").onclick = saveTable;
}
