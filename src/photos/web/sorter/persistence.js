// Saves the state to browser storage and restores it, so that work survives a reload.

import { $ } from "/static/dom.js";
import { allPhotos, isPresent, photos, selection, state } from "./state.js";
import { storage } from "./storage.js";

/** The IDs of the records for `zeroShotLabels` and `wantsTips`. All other records are photos. */
const LABELS_ID = "labels";
const TIPS_ID = "tips";

function toRecord({ key, path, isLocal, source, digest, defaultLabel, userLabel, error }) {
  const record = { key, path, isLocal, digest, defaultLabel, userLabel, error };
  return isLocal ? record : { ...record, source };
}

/** Saves the records of `changed`, and deletes those of removed photos. */
export function savePhotos(changed) {
  const entry = (photo) => [photo.id, isPresent(photo) ? toRecord(photo) : null];
  storage.write("records", changed.map(entry));
}

/** Saves the thumbnails of `changed`, and deletes those of removed photos. */
export function saveThumbnails(changed) {
  const entry = (photo) => [photo.id, (isPresent(photo) && photo.thumbnail) || null];
  storage.write("thumbnails", changed.map(entry));
}

export function saveLabels() {
  storage.write("records", [[LABELS_ID, state.zeroShotLabels]]);
}

export function saveTipsChoice() {
  storage.write("records", [[TIPS_ID, { wantsTips: state.wantsTips }]]);
}

export const loadThumbnail = async (photo) => photo.thumbnail ?? storage.readThumbnail(photo.id);

/** Frees the memory of thumbnails once they are in storage. */
export async function releaseThumbnails(saved) {
  await storage.flushed;
  if (storage.hasFailed) return;
  for (const photo of saved.filter(isPresent)) photo.thumbnail = undefined;
}

/** Applies stored records to the state: at startup, or after another tab has changed them. */
export function restoreRecords(records) {
  const byId = new Map(allPhotos().map((photo) => [photo.id, photo]));
  for (const [id, record] of records) {
    const existing = byId.get(id);
    if (id === LABELS_ID) {
      state.zeroShotLabels = record ?? state.zeroShotLabels;
      $("labels").value = state.zeroShotLabels.join(", ");
    } else if (id === TIPS_ID) {
      state.wantsTips = record?.wantsTips ?? null;
    } else if (record) {
      // JSON omits undefined fields.
      const cleared = { userLabel: undefined, error: undefined };
      photos.set(record.key, Object.assign(existing ?? { id }, cleared, record));
    } else if (existing) {
      photos.delete(existing.key);
      selection.delete(existing);
    }
  }
}
