// The layout of exported files: one folder per label.

import { baseName, isRaw, portableName, stripExtension } from "./paths.js";
import { finalLabel, sidecars } from "./state.js";

/** Maps labels to folder names that also differ on case-insensitive file systems. */
function folderNames(labels) {
  const names = new Map();
  const taken = new Set();
  for (const label of [...new Set(labels)].sort()) {
    let name = portableName(label);
    while (taken.has(name.toLowerCase())) name += "-2";
    taken.add(name.toLowerCase());
    names.set(label, name);
  }
  return names;
}

function labelPriority(photo) {
  if (photo.userLabel) return 2;
  return photo.error ? -1 : (photo.confidence ?? 0);
}

/**
 * Returns `{ folder, members }` for each shot. A raw file and its JPEG are one shot, and go to the
 * folder of the more reliable label.
 */
function assignFolders(photos) {
  const rawStems = new Set(
    photos
      .map((photo) => photo.path)
      .filter(isRaw)
      .map(stripExtension),
  );
  const shots = Map.groupBy(photos, ({ path, key }) => {
    const stem = stripExtension(path);
    return rawStems.has(stem) ? stem : key;
  });
  const folders = folderNames(photos.map(finalLabel));
  return [...shots.values()].map((members) => {
    const best = members.reduce((a, b) => (labelPriority(b) > labelPriority(a) ? b : a));
    return { folder: folders.get(finalLabel(best)), members };
  });
}

/** Returns `{ suffix, file }` for the photos of a shot and for their sidecars. */
function shotFiles(members, stem) {
  const files = [];
  for (const { sourcePath, source } of members) {
    const extension = sourcePath.slice(stripExtension(sourcePath).length);
    // Two cameras may have used the same file name.
    const isTaken = files.some(({ suffix }) => suffix.toLowerCase() === extension.toLowerCase());
    files.push({ suffix: isTaken ? `_${files.length + 1}${extension}` : extension, file: source });
  }
  for (const suffix of [".xmp", ".AAE", ...files.map((photo) => `${photo.suffix}.xmp`)]) {
    const file = sidecars.get((stem + suffix).toLowerCase());
    if (file) files.push({ suffix, file });
  }
  return files;
}

/** Returns `{ path, file }` for each archive entry. The files of one shot keep a common stem. */
export function archiveEntries(photos) {
  const taken = new Set();
  const fold = (path) => path.normalize().toLowerCase();
  return assignFolders(photos).flatMap(({ folder, members }) => {
    const stem = stripExtension(members[0].sourcePath);
    const preferred = `${folder}/${portableName(baseName(stem))}`;
    let target = preferred;
    for (let count = 2; taken.has(fold(target)); count++) target = `${preferred}-${count}`;
    taken.add(fold(target));
    return shotFiles(members, stem).map(({ suffix, file }) => ({
      path: target + suffix.replace(/[^\w.]/g, "_"),
      file,
    }));
  });
}
