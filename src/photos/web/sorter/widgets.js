// Small UI helpers that several views share.

import { $, element } from "/static/dom.js";

/** The texts that each container of `renderButtons` shows. */
const renderedTexts = new WeakMap();

/** Gives `parent` one button per text. Unchanged buttons are kept, so that they keep the focus. */
export function renderButtons(parent, texts, onClick, prefix = "") {
  const joined = texts.join("\n");
  if (renderedTexts.get(parent) === joined) return;
  renderedTexts.set(parent, joined);
  const button = (text) =>
    element("button", { type: "button", onclick: () => onClick(text) }, prefix + text);
  parent.replaceChildren(...texts.map(button));
}

/** Sets the text of a live region only if it differs: screen readers announce every write. */
export function setLiveText(region, text) {
  if (region.textContent !== text) region.textContent = text;
}

/** Focuses `target` without scrolling, if it is still in the document. */
export function restoreFocus(target) {
  if (target !== document.activeElement && target.isConnected)
    target.focus({ preventScroll: true });
}

/**
 * Asks for a line of text in a modal dialog. Resolves with "" if the user cancels. The input must
 * match `pattern`, which `patternHint` explains.
 */
export function promptText(question, { value = "", pattern = ".*", patternHint = "" }) {
  const dialog = $("prompt");
  $("prompt-text").textContent = question;
  Object.assign($("prompt-input"), { value, pattern, title: patternHint });
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => resolve(dialog.returnValue && $("prompt-input").value.trim());
  });
}
