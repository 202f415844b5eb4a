// Adds to the enlarged view of a tile what a report cannot have without scripts: a larger image,
// the arrow keys, and the browser's Back. The view is a popover, so Escape closes it anyway.

import { $ } from "../dom.js";
import { loadLargeImage } from "./tiles.js";

const DIRECTIONS = { ArrowLeft: -1, ArrowRight: 1 };

/** Turns the page in a direction, and resolves with whether there is such a page. */
let turnPage;
let isTurning = false;

export const enlargedView = () => $("tiles").querySelector(":popover-open");

export function onLeavingPage(listener) {
  turnPage = listener;
}

const views = () => [...$("tiles").querySelectorAll("[popover]:has(.picture)")];

async function goOn(view, direction) {
  let next = views()[views().indexOf(view) + direction];
  if (!next) {
    isTurning = true;
    if (await turnPage(direction)) next = views().at(direction > 0 ? 0 : -1);
    isTurning = false;
  }
  if (!next) return recordInHistory();
  enlargedView()?.hidePopover();
  // The focus returns here when the view closes.
  next.querySelector(".picture").focus();
  next.showPopover();
}

/** Keeps one entry in the history for as long as any view is enlarged. */
function recordInHistory() {
  const isRecorded = history.state?.isEnlarged;
  if (enlargedView() && !isRecorded) history.pushState({ isEnlarged: true }, "");
  if (!enlargedView() && isRecorded) history.back();
}

// The event does not bubble.
$("tiles").addEventListener(
  "toggle",
  ({ target, newState }) => {
    const image = target.querySelector("img");
    if (newState === "open" && image) loadLargeImage(image);
    recordInHistory();
  },
  { capture: true },
);

// After Full size, the keys scroll the image.
$("tiles").onchange = () => enlargedView().querySelector(".picture").focus({ preventScroll: true });

addEventListener("popstate", () => enlargedView()?.hidePopover());

addEventListener("keydown", (event) => {
  const view = enlargedView();
  const direction = DIRECTIONS[event.key];
  // With Alt, the arrow keys belong to the browser.
  if (!view || !direction || event.altKey) return;
  // They move an image that is wider than its frame.
  const frame = view.querySelector(".frame");
  if (frame.scrollWidth > frame.clientWidth) return;
  event.preventDefault();
  if (!isTurning) goOn(view, direction);
});

// After a reload, no view is enlarged.
history.replaceState(null, "");
