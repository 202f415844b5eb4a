// The viewer, a full-screen dialog that shows one photo.

import { $, element } from "/static/dom.js";
import { assignLabel, labelChoices } from "./editing.js";
import { describeConfidence, formatNumber } from "./format.js";
import { allSections } from "./gallery.js";
import { loadThumbnail } from "./persistence.js";
import { NOT_SURE, selection } from "./state.js";
import { resizeOnNode, toDataUrl } from "./thumbnails.js";
import { photoAt } from "./tile.js";
import { renderButtons, restoreFocus, setLiveText } from "./widgets.js";

const LONG_PRESS_MS = 500;
const SWIPE_PIXELS_MIN = 50;

/** The photos in the gallery's order when the viewer opened. Relabeling does not reorder them. */
let slides = [];
let position = 0;
/** Whether the next `popstate` comes from the viewer removing its own history entry. */
let isLeavingHistory = false;
/** The last pointer press, as `{ target, clientX, timer }`. */
let press = null;

const currentPhoto = () => slides[position];

export function openViewer(photo) {
  if (!photo || $("viewer").open) return;
  slides = allSections().flatMap((section) => section.photos);
  position = slides.indexOf(photo);
  $("viewer").showModal();
  // Lets the browser's Back button close the viewer.
  history.pushState("viewer", "");
  stepViewer(0);
}

/** Shows `blob` if it can be decoded and `photo` is still current. Resolves with whether it did. */
async function showBlob(photo, blob) {
  if (!(blob instanceof Blob) || photo !== currentPhoto()) return false;
  const url = URL.createObjectURL(blob);
  const isShown = await element("img", { src: url })
    .decode()
    .then(
      () => photo === currentPhoto(),
      () => false,
    );
  URL.revokeObjectURL(isShown ? $("viewer-image").src : url);
  if (isShown) $("viewer-image").src = url;
  return isShown;
}

/**
 * Moves by `offset` photos. Shows the thumbnail at once, and then the original, or a large JPEG
 * from the node if the browser cannot decode the original.
 */
export async function stepViewer(offset) {
  const photo = slides[position + offset];
  if (!photo) return;
  position += offset;
  renderViewer();
  $("viewer-image").removeAttribute("src");
  const thumbnail = await loadThumbnail(photo);
  if (thumbnail && photo === currentPhoto()) $("viewer-image").src = toDataUrl(thumbnail);
  if (!photo.source || (await showBlob(photo, photo.source))) return;
  if (photo !== currentPhoto() || photo.error) return;
  await showBlob(photo, await resizeOnNode(photo, { large: 1 }).catch(() => null));
}

function describeLabel({ userLabel, predictedLabel, confidence }) {
  if (userLabel) return `You named it “${userLabel}”.`;
  if (!predictedLabel) return "";
  if (predictedLabel === NOT_SURE) return "No name fits well.";
  return `Sorted as “${predictedLabel}” (${describeConfidence(confidence)}).`;
}

/** Renders the caption and the label buttons. */
export function renderViewer() {
  const photo = currentPhoto();
  const { path, userLabel, predictedLabel, defaultLabel, error } = photo;
  const counter = `${formatNumber(position + 1)} of ${formatNumber(slides.length)}`;
  const guess = defaultLabel && defaultLabel !== NOT_SURE ? `Everyday guess: ${defaultLabel}.` : "";
  setLiveText(
    $("viewer-caption"),
    `${path}, ${counter}. ${error ?? describeLabel(photo)} ${guess}`,
  );
  $("viewer-image").alt = userLabel ?? predictedLabel ?? defaultLabel ?? "";
  renderButtons($("viewer-labels"), labelChoices(), (label) =>
    assignLabel(label, [currentPhoto()]),
  );
  for (const button of $("viewer-labels").children)
    button.ariaPressed = button.textContent === userLabel;
}

function onClose() {
  isLeavingHistory = history.state === "viewer";
  if (isLeavingHistory) history.back();
  restoreFocus(currentPhoto().tile ?? $("gallery"));
}

function onPopState() {
  if (isLeavingHistory) isLeavingHistory = false;
  else $("viewer").close();
}

function onPointerDown({ target, clientX, pointerType }) {
  const timer =
    pointerType !== "mouse" && setTimeout(() => openViewer(photoAt(target)), LONG_PRESS_MS);
  press = { target, clientX, timer };
}

function onPointerEnd({ type, clientX }) {
  if (!press) return;
  clearTimeout(press.timer);
  const distance = clientX - press.clientX;
  const isSwipe = press.target === $("viewer-image") && Math.abs(distance) > SWIPE_PIXELS_MIN;
  if (type === "pointerup" && isSwipe) stepViewer(-Math.sign(distance));
}

export function initViewer() {
  $("previous").onclick = () => stepViewer(-1);
  $("next").onclick = () => stepViewer(1);
  $("close").onclick = () => $("viewer").close();
  $("viewer").onclose = onClose;
  $("viewer-form").onsubmit = (event) => {
    event.preventDefault();
    assignLabel($("viewer-name").value, [currentPhoto()]);
  };
  $("enlarge").onclick = () =>
    openViewer([...selection].findLast((photo) => photo.tile?.isConnected));
  $("gallery").ondblclick = (event) => openViewer(photoAt(event.target));
  window.onpopstate = onPopState;
  document.onpointerdown = onPointerDown;
  document.onpointerup = onPointerEnd;
  document.onpointercancel = onPointerEnd;
  // A long press would also open the browser's context menu.
  document.oncontextmenu = (event) => {
    if (press?.timer && photoAt(press.target)) event.preventDefault();
  };
}
