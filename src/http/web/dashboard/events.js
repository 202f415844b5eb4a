// The event log.

import { $, element } from "../dom.js";

const WARNING_EVENT = /removed|no answer|could not reach|suspects/;
const DATE_FORMAT = { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };

function parseEvent(line) {
  const [, timestamp = "", text = line] = line.match(/^(\S+ \S+) UTC (.*)$/s) ?? [];
  return { timestamp, time: new Date(`${timestamp.replace(" ", "T")}Z`), text };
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
