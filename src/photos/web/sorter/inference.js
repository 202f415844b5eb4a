// The inference pipeline: thumbnail, embedding, classification.
//
// Each thumbnail is uploaded once, and the node caches its embedding. Classification refers to
// embeddings by digest, so it is cheap to repeat after every edit. If the node has lost some
// embeddings, those photos go through the pipeline again.

import { postWithRetry } from "./client.js";
import { loadThumbnail, releaseThumbnails, saveThumbnails } from "./persistence.js";
import { PhotoQueue } from "./queue.js";
import { redrawInBackground, redrawStatus } from "./redraw.js";
import { allPhotos, isPresent, photos, state } from "./state.js";
import { createThumbnail } from "./thumbnails.js";

/** The batch size adapts so that a request takes about this long. */
const TARGET_LATENCY_MS = 3000;
const BATCH_SIZE_MIN = 4;
const BATCH_SIZE_MAX = 200;

/** The progress since the pipeline was last idle. The node shows it in `status`, under `id`. */
export const run = { id: Math.floor(Math.random() * 1e9), startedAt: 0, total: 0, uploaded: 0 };

let batchSize = 8;
/** Counts the changes that invalidate the predictions. */
let revision = 0;
/** The revision that the predictions reflect. */
let classifiedRevision = 0;

const thumbnailQueue = new PhotoQueue({
  concurrency: 3,
  batchSize: () => 1,
  process: ([photo]) => prepare(photo),
});
// Two requests at once, so that one uploads while the cluster computes the other.
const uploadQueue = new PhotoQueue({ concurrency: 2, batchSize: () => batchSize, process: upload });

async function prepare(photo) {
  photo.thumbnail = await loadThumbnail(photo);
  if (!photo.thumbnail) {
    photo.thumbnail = await createThumbnail(photo);
    saveThumbnails([photo]);
  }
  uploadQueue.push(photo);
}

async function upload(batch) {
  const startedAt = Date.now();
  const thumbnails = batch.map((photo) => photo.thumbnail);
  const sizes = thumbnails.map((thumbnail) => thumbnail.length);
  const path = `examples?sizes=${sizes}&page=${run.id},${run.uploaded},${run.total}`;
  run.uploaded += batch.length;
  const response = await postWithRetry(path, new Blob(thumbnails), () => batch.some(isPresent));
  for (const [index, { image, label, error }] of (response?.images ?? []).entries()) {
    Object.assign(batch[index], { digest: image, defaultLabel: label, error });
  }
  releaseThumbnails(batch);
  const idealSize = Math.ceil((batch.length * TARGET_LATENCY_MS) / (Date.now() - startedAt + 1));
  batchSize = Math.min(BATCH_SIZE_MAX, 2 * batchSize, Math.max(BATCH_SIZE_MIN, idealSize));
  reclassify();
}

/** Queues photos for embedding. */
export function embed(pending) {
  if (!run.total) Object.assign(run, { startedAt: Date.now(), uploaded: 0 });
  run.total += pending.length;
  for (const photo of pending) thumbnailQueue.push(photo);
}

/** Embeds the photos with these digests again, because the node no longer has their embeddings. */
export function reembed(digests) {
  const missing = new Set(digests);
  const affected = allPhotos().filter((photo) => missing.has(photo.digest));
  for (const photo of affected) photo.digest = undefined;
  embed(affected);
}

/**
 * Predicts a label for every photo without a user label. With `publication`, which is
 * `{ name, replace }`, the node also publishes the classifier as a model.
 */
export async function classify(publication) {
  // No prototype, because a label may be `__proto__`.
  const examples = Object.create(null);
  const unlabeled = [];
  for (const photo of allPhotos().filter(({ digest }) => digest)) {
    if (photo.userLabel) {
      examples[photo.userLabel] ??= [];
      examples[photo.userLabel].push(photo.digest);
    } else {
      unlabeled.push(photo);
    }
  }
  const hasClasses = state.zeroShotLabels.length > 0 || Object.keys(examples).length > 1;
  if (!hasClasses || (!unlabeled.length && !publication)) {
    for (const photo of unlabeled)
      Object.assign(photo, { predictedLabel: undefined, confidence: undefined });
    return;
  }
  const images = unlabeled.map((photo) => photo.digest);
  const body = { words: state.zeroShotLabels, labels: examples, images, ...publication };
  const { proposals } = await postWithRetry("train", JSON.stringify(body));
  for (const [index, { label, confidence }] of proposals.entries()) {
    Object.assign(unlabeled[index], { predictedLabel: label, confidence });
  }
}

export const arePredictionsCurrent = () => classifiedRevision === revision;

/** Updates the predictions. Calls during a request are coalesced into one further request. */
export async function reclassify() {
  const isRunning = !arePredictionsCurrent();
  revision += 1;
  if (isRunning) return;
  redrawStatus();
  while (!arePredictionsCurrent()) {
    const target = revision;
    await classify().catch((error) => {
      for (const photo of photos.values()) photo.predictedLabel = undefined;
      if (error.missing) reembed(error.missing);
      else state.notice = error.message;
    });
    classifiedRevision = target;
    redrawInBackground();
  }
}
