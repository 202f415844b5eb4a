// Redraw requests. They are events so that modules that change the state need not import the views,
// which import them. `main.js` connects the two. Listeners run synchronously.

import { selection, state } from "./state.js";

const REDRAW_DELAY_MS = 300;

/** Emits `gallery` and `status`. */
export const redraws = new EventTarget();

let isScheduled = false;

/** Redraws everything except the gallery. */
export function redrawStatus() {
  redraws.dispatchEvent(new Event("status"));
}

export function redrawAll() {
  redraws.dispatchEvent(new Event("gallery"));
  redrawStatus();
}

/** Redraws after a background change, which must not move tiles while the user selects some. */
export function redrawInBackground() {
  if (selection.size) redrawStatus();
  else redrawAll();
}

/** Like `redrawInBackground`, but coalesces frequent calls. */
export function scheduleRedraw() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    redrawInBackground();
  }, REDRAW_DELAY_MS);
}

/** Shows a message in the status line. */
export function notify(message) {
  state.notice = message;
  redrawStatus();
}

export const notifyError = (error) => notify(error.message);
