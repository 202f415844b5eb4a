// The sorter's shared state, and queries over it.

/**
 * @typedef {object} Photo
 * @property {string} id The random key of its records in browser storage.
 * @property {string} key Its identity: `PATH|SIZE|MODIFIED`.
 * @property {string} path The path under which it was first added.
 * @property {boolean} isLocal Whether the file is on the user's device rather than on the node.
 * @property {File | string} [source] The local file (lost on reload), or its path on the node.
 * @property {string} [sourcePath] The path under which `source` was last added.
 * @property {Uint8Array} [thumbnail] A JPEG, in memory only until it is uploaded and stored.
 * @property {string} [digest] The thumbnail's content hash, once the node has its embedding.
 * @property {string} [defaultLabel] The best of the model's default labels.
 * @property {string} [userLabel] The label that the user assigned, which makes it an example.
 * @property {string} [predictedLabel] The prediction from the zero-shot labels and the examples.
 * @property {number} [confidence] The probability of `predictedLabel`.
 * @property {string} [error] Why it could not be embedded, as shown to the user.
 * @property {HTMLElement} [tile] Its element in the gallery.
 */

/** The label of photos that match no other label. */
export const NOT_SURE = "not sure";
/** The error of a local photo whose thumbnail was not stored before a reload. */
export const SOURCE_LOST = "The page was closed too early. Add this photograph again.";

/** @type {Map<string, Photo>} All photos, by `key`. */
export const photos = new Map();
/** @type {Set<Photo>} */
export const selection = new Set();
/** XMP and AAE files, by lowercase path. They are exported with their photos. */
export const sidecars = new Map();

export const state = {
  /** The labels that the user typed. */
  zeroShotLabels: [],
  /** The active search as `{ text, good, weak, notices }`, best match first, or `null`. */
  search: null,
  /** Whether the user has asked for tips or has dismissed them, or `null` for neither. */
  wantsTips: null,
  /** A message for the status line, until the user's next action. */
  notice: "",
  /** Why requests are being retried. It takes precedence over `notice`. */
  connectionProblem: "",
};

export const allPhotos = () => [...photos.values()];

/** Whether the photo is still on the page. The user may remove it while a request is in flight. */
export const isPresent = (photo) => photos.get(photo.key) === photo;

/** Whether the photo still has to be embedded. */
export const isPending = (photo) => !photo.digest && !photo.error;

/** Returns the zero-shot labels, followed by the other labels that the user assigned. */
export function allLabels() {
  const assigned = allPhotos().flatMap((photo) => photo.userLabel ?? []);
  return [...new Set([...state.zeroShotLabels, ...assigned])];
}

export const canClassify = () => state.zeroShotLabels.length > 0 || allLabels().length > 1;

/** Returns the label under which a photo is exported. */
export const finalLabel = (photo) =>
  photo.userLabel ?? photo.predictedLabel ?? photo.defaultLabel ?? "cannot be read";
