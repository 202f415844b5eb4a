// Adds photos from the file dialog, by drag and drop, or from the node's disk.

import { request } from "/static/api.js";
import { randomBytes, toHex } from "/static/bytes.js";
import { $ } from "/static/dom.js";
import { postWithRetry } from "./client.js";
import { saveFolders } from "./export.js";
import { embed } from "./inference.js";
import { baseName, isRaw, isSidecar } from "./paths.js";
import { savePhotos } from "./persistence.js";
import { notifyError, redrawAll } from "./redraw.js";
import { sessionReady } from "./session.js";
import { photos, sidecars, state } from "./state.js";
import { promptText } from "./widgets.js";

/** The index file that marks an output directory of `classify --sort-into`. */
const SORT_INDEX = ".dlc-sorted.csv";

const isRelevant = ({ type, name }) =>
  type.startsWith("image/") ||
  /\.(hei[cf]|hif|avif|dlc-sorted\.csv)$/i.test(name) ||
  isRaw(name) ||
  isSidecar(name);

const localFile = (source, path) => ({
  source,
  path,
  size: source.size,
  modified: source.lastModified,
});

/** Drops hidden files, and nested output directories, which hold duplicates. */
function withoutIgnored(files) {
  const outputs = files.flatMap(
    ({ path }) => /^(.+\/.+\/)\.dlc-sorted\.csv$/.exec(path)?.[1] ?? [],
  );
  const isIgnored = (path) =>
    /^[^/].*\/(\.|@eaDir\/|__MACOSX\/)/.test(path) ||
    path.endsWith(SORT_INDEX) ||
    outputs.some((directory) => path.startsWith(directory));
  return files.filter(({ path }) => !isIgnored(path));
}

/**
 * Finds the photo that is the same file as `key`. A file may be added alone and with its directory,
 * or through a different parent directory after a reload.
 */
function findExisting(key, byBaseName) {
  const isSameFile = (photo) =>
    !photo.source || key.endsWith(`/${photo.key}`) || photo.key.endsWith(`/${key}`);
  return photos.get(key) ?? byBaseName.get(baseName(key))?.find(isSameFile);
}

function importNotice(added, duplicates) {
  if (added.length || $("reselect").open) return "";
  return duplicates
    ? "These photographs are here already."
    : "There are no photographs among these files.";
}

/** Adds files, each given as `{ source, path, size, modified }`. */
async function addFiles(files) {
  await sessionReady;
  const byBaseName = Map.groupBy(photos.values(), (photo) => baseName(photo.key));
  const added = [];
  let duplicates = 0;
  for (const { source, path, size, modified } of withoutIgnored(files)) {
    if (isSidecar(path)) {
      sidecars.set(path.toLowerCase(), source);
      continue;
    }
    const key = `${path}|${size}|${modified}`;
    const existing = findExisting(key, byBaseName);
    const photo = existing ?? { id: toHex(randomBytes(12)), key, path };
    Object.assign(photo, { source, sourcePath: path, isLocal: source instanceof Blob });
    photos.set(photo.key, photo);
    if (existing && !existing.error) duplicates += 1;
    else added.push(Object.assign(photo, { error: undefined }));
  }
  savePhotos(added);
  embed(added);
  state.notice = importNotice(added, duplicates);
  redrawAll();
  if ($("reselect").open) saveFolders();
}

/** Lists a dropped file or directory recursively. Unreadable entries are skipped. */
async function listEntry(entry, parent = "") {
  const callOrNull = (target, method) =>
    new Promise((resolve) => target[method](resolve, () => resolve(null)));
  if (entry.isFile) {
    const file = await callOrNull(entry, "file");
    return file && isRelevant(file) ? [localFile(file, parent + entry.name)] : [];
  }
  const reader = entry.createReader();
  const files = [];
  for (;;) {
    const children = await callOrNull(reader, "readEntries");
    if (!children?.length) return files;
    for (const child of children)
      files.push(...(await listEntry(child, `${parent}${entry.name}/`)));
  }
}

function onFilesChosen({ target }) {
  const files = [...target.files].filter(isRelevant);
  addFiles(files.map((file) => localFile(file, file.webkitRelativePath || file.name)));
  target.value = "";
}

async function onDrop(event) {
  event.preventDefault();
  document.body.classList.remove("drag-over");
  const entries = [...event.dataTransfer.items].flatMap((item) => item.webkitGetAsEntry() ?? []);
  addFiles((await Promise.all(entries.map((entry) => listEntry(entry)))).flat());
}

async function addNodeDirectory(roots) {
  const question = `Folder on ${location.hostname}, in ${roots.join(" or ")}:`;
  const directory = await promptText(question, { value: roots[0] });
  if (!directory) return;
  const { photographs } = await request(`photos?path=${encodeURIComponent(directory)}`);
  const nodeFile = ({ file, bytes, modified }) => ({
    source: file,
    path: file,
    size: bytes,
    modified,
  });
  await addFiles(photographs.map(nodeFile));
}

/** Shows the button for the node's disk, if the node was started with `--share`. */
async function offerNodeDirectories() {
  const { folders } = await postWithRetry("photos");
  $("add-node-folder").hidden = !folders.length;
  $("add-node-folder").onclick = () => addNodeDirectory(folders).catch(notifyError);
}

export function initImport() {
  for (const button of document.querySelectorAll("[data-opens]")) {
    button.onclick = () => $(button.dataset.opens).click();
  }
  $("files").onchange = onFilesChosen;
  $("folder").onchange = onFilesChosen;
  document.ondragover = (event) => {
    event.preventDefault();
    document.body.classList.add("drag-over");
  };
  document.ondragleave = () => document.body.classList.remove("drag-over");
  document.ondrop = onDrop;
  offerNodeDirectories().catch(notifyError);
}
