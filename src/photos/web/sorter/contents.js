// The table of contents: one button per section of the gallery, with its number of photos.

import { $, element } from "/static/dom.js";
import { formatNumber } from "./format.js";
import { allSections } from "./gallery.js";
import { reconcileChildren } from "./section.js";

/** The button of each section. Buttons are reused, so that they keep the focus. */
const buttons = new WeakMap();

// These are not links, because the URL's fragment holds the access token.
function createButton(section) {
  const { title } = section;
  const properties = { type: "button", title, onclick: () => section.jumpTo() };
  const count = element("span", { className: "dim" });
  return element("button", properties, element("span", {}, title), " ", count);
}

function renderButton(section) {
  if (!buttons.has(section)) buttons.set(section, createButton(section));
  const button = buttons.get(section);
  button.lastChild.textContent = formatNumber(section.photos.length);
  return button;
}

export function renderContents() {
  reconcileChildren($("contents"), allSections().map(renderButton));
}
