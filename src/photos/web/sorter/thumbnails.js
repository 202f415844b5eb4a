// Creates JPEG thumbnails: in the browser if it can decode the file, and otherwise on the node.

import { element } from "/static/dom.js";
import { postWithRetry } from "./client.js";
import { isPresent, SOURCE_LOST } from "./state.js";

/** The longer side of a thumbnail, in pixels. It exceeds the model's input size. */
const THUMBNAIL_SIDE = 480;
const JPEG_QUALITY = 0.9;

/** Resolves with a JPEG blob, or with `null` if the browser cannot decode the file. */
async function resizeInBrowser(file) {
  const bitmap = await createImageBitmap(file).catch(() => null);
  if (!bitmap) return null;
  const scale = Math.min(1, THUMBNAIL_SIDE / Math.max(bitmap.width, bitmap.height));
  const width = Math.max(1, Math.round(scale * bitmap.width));
  const height = Math.max(1, Math.round(scale * bitmap.height));
  const canvas = element("canvas", { width, height });
  const context = canvas.getContext("2d");
  context.imageSmoothingQuality = "high";
  // Transparent pixels become white, as in the nodes' preprocessing.
  context.fillStyle = "white";
  context.fillRect(0, 0, width, height);
  context.drawImage(bitmap, 0, 0, width, height);
  bitmap.close();
  return new Promise((resolve) => canvas.toBlob(resolve, "image/jpeg", JPEG_QUALITY));
}

/** Resolves with a JPEG blob from the node, or with `undefined` if the photo was removed. */
export async function resizeOnNode(photo, parameters = {}) {
  const isNeeded = () => isPresent(photo);
  if (!photo.isLocal) {
    const query = new URLSearchParams({ ...parameters, path: photo.source });
    return postWithRetry(`photos?${query}`, undefined, isNeeded);
  }
  // Read the file first: `fetch` reports a missing file like an unreachable node.
  const bytes = await photo.source.arrayBuffer().catch(() => {
    throw new Error("This file cannot be opened. Is its disk still there?");
  });
  return postWithRetry(`thumbnail?${new URLSearchParams(parameters)}`, bytes, isNeeded);
}

/** Resolves with the bytes of a new thumbnail, or with `undefined` if the photo was removed. */
export async function createThumbnail(photo) {
  const { source } = photo;
  if (!source) throw new Error(SOURCE_LOST);
  const jpeg =
    (source instanceof Blob && (await resizeInBrowser(source))) || (await resizeOnNode(photo));
  return jpeg && new Uint8Array(await jpeg.arrayBuffer());
}

/** Returns a `data:` URL. A blob URL would be shorter, but creating one blocks the main thread. */
export function toDataUrl(jpeg) {
  const base64 =
    jpeg.toBase64?.() ?? btoa(Array.from(jpeg, (byte) => String.fromCharCode(byte)).join(""));
  return `data:image/jpeg;base64,${base64}`;
}
