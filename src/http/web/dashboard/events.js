// The event log.

import { $, element } from "../dom.js";

/** How long a node that failed or left stays on the ring. */
const DEPARTED_TTL_MS = 600_000;
const DEPARTED_STATES = { "was removed:": "failed", left: "left" };
const MEMBERSHIP_EVENT = /^(\S+) (was removed:|left|joined|was removed and)/;
const WARNING_EVENT = /removed|no answer|could not reach|suspects/;
const DATE_FORMAT = { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };

function parseEvent(line) {
  const [, timestamp = "", text = line] = line.match(/^(\S+ \S+) UTC (.*)$/s) ?? [];
  return { timestamp, time: new Date(`${timestamp.replace(" ", "T")}Z`), text };
}

/** Returns the nodes that failed or left recently, in the format of `status.members`. */
export function departedMembers(status) {
  const states = new Map();
  for (const { time, text } of status.events.map(parseEvent)) {
    const [, name, change] = text.match(MEMBERSHIP_EVENT) ?? [];
    if (!name) continue;
    const state = DEPARTED_STATES[change];
    if (state && Date.now() - time < DEPARTED_TTL_MS) states.set(name, state);
    else states.delete(name);
  }
  for (const member of status.members) states.delete(member.name);
  return [...states].map(([name, state]) => ({ name, state, role: "member" }));
}

function eventItem({ timestamp, time, text }) {
  const isToday = time.toDateString() === new Date().toDateString();
  const localTime = isToday
    ? time.toLocaleTimeString("en-GB")
    : time.toLocaleString("en-GB", DATE_FORMAT);
  const className = WARNING_EVENT.test(text) ? "warn" : "";
  return element(
    "li",
    { className },
    element("time", { title: `${timestamp} UTC` }, localTime),
    text,
  );
}

export function renderEvents(events) {
  // Do not move the entries while the user reads older ones.
  if ($("events").scrollTop !== 0) return;
  $("events").replaceChildren(...events.toReversed().map(parseEvent).map(eventItem));
}
