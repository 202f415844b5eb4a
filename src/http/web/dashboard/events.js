// The event log.

import { $, element } from "../dom.js";

const WARNING_TOPICS = ["suspicion", "failed"];
const DATE_FORMAT = { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };

function parseEvent(line) {
  const [, timestamp = "", text = line] = line.match(/^(\S+ \S+) UTC (.*)$/s) ?? [];
  return { timestamp, time: new Date(`${timestamp.replace(" ", "T")}Z`), text };
}

function eventItem({ timestamp, time, text }, topic) {
  const isToday = time.toDateString() === new Date().toDateString();
  const localTime = isToday
    ? time.toLocaleTimeString("en-GB")
    : time.toLocaleString("en-GB", DATE_FORMAT);
  const className = WARNING_TOPICS.includes(topic) ? "warn" : "";
  return element(
    "li",
    { className },
    element("time", { title: `${timestamp} UTC` }, localTime),
    text,
  );
}

export function renderEvents(events, topics) {
  // Do not move the entries while the user reads older ones.
  if ($("events").scrollTop !== 0) return;
  const items = events.map((line, index) => eventItem(parseEvent(line), topics[index]));
  $("events").replaceChildren(...items.toReversed());
}
