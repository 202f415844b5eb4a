// The tip above the gallery, which names the user's next step. Tips end once the user has corrected
// a sorting, or has dismissed them.

import { $ } from "/static/dom.js";
import { saveTipsChoice } from "./persistence.js";
import { redrawStatus } from "./redraw.js";
import { allLabels, allPhotos, canClassify, state } from "./state.js";
import { setLiveText } from "./widgets.js";

const SORT_INTO_TIP =
  " For folders on the sorting computer, choose “Keep this sorting for commands” under “More”.";

function nextStep(all) {
  if (canClassify()) {
    const isTouch = matchMedia("(pointer: coarse)").matches;
    return (
      "Select any that are wrong, and name them. " +
      `${isTouch ? "Hold" : "Double-click"} one to see it large.` +
      (all.some((photo) => !photo.isLocal) ? SORT_INTO_TIP : "")
    );
  }
  if (allLabels().length) return "Now name a few of another kind, and the others are sorted.";
  return "Names with “?” are guesses. Write your own, or select a few photographs and name them.";
}

export function renderTip() {
  const all = allPhotos();
  const hasCorrected = canClassify() && all.some((photo) => photo.userLabel);
  const isWanted = state.wantsTips ?? !hasCorrected;
  $("tip").hidden = !isWanted || !all.length || Boolean(state.search);
  $("show-tips").hidden = isWanted;
  setLiveText($("tip-text"), nextStep(all));
}

function chooseTips(wantsTips) {
  state.wantsTips = wantsTips;
  saveTipsChoice();
  redrawStatus();
}

export function initTips() {
  $("show-tips").onclick = () => chooseTips(true);
  $("hide-tips").onclick = () => {
    chooseTips(false);
    document.querySelector(".tile")?.focus({ preventScroll: true });
  };
}
