// The event log: what the node has recorded, and when each job has begun and ended.

import { $, element } from "../dom.js";
import { formatCount } from "./format.js";

const WARNING_TOPICS = ["suspicion", "failed"];
const EVENTS_MAX = 100;
const DATE_FORMAT = { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };
const JOB_ENDS = { COMPLETED: "has completed", CANCELLED: "was cancelled", FAILED: "has failed" };

function parseEvent(line, topic) {
  const [, timestamp = "", text = line] = line.match(/^(\S+ \S+) UTC (.*)$/s) ?? [];
  const time = new Date(`${timestamp.replace(" ", "T")}Z`);
  return { time, text, isWarning: WARNING_TOPICS.includes(topic) };
}

function eventsOfJob(job) {
  const name = `job ${job.job} (${job.type})`;
  const events = [{ time: new Date(job.submitted_ms), text: `${name} was submitted` }];
  if (job.ended_ms != null) {
    const text = `${name} ${JOB_ENDS[job.status]}, after ${formatCount(job.computed, "image")}`;
    events.push({ time: new Date(job.ended_ms), text, isWarning: job.status === "FAILED" });
  }
  return events;
}

function eventItem({ time, text, isWarning }) {
  const isToday = time.toDateString() === new Date().toDateString();
  const localTime = isToday
    ? time.toLocaleTimeString("en-GB")
    : time.toLocaleString("en-GB", DATE_FORMAT);
  return element(
    "li",
    { className: isWarning ? "warn" : "" },
    element("time", { title: time.toUTCString() }, localTime),
    text,
  );
}

/** Shows the latest events of `status`, the response of `/api/status`. */
export function renderEvents({ events, event_topics, jobs }) {
  // Do not move the entries while the user reads older ones.
  if ($("events").scrollTop !== 0) return;
  const recorded = events.map((line, index) => parseEvent(line, event_topics[index]));
  const all = [...recorded, ...jobs.flatMap(eventsOfJob)].sort((a, b) => a.time - b.time);
  $("events").replaceChildren(...all.slice(-EVENTS_MAX).toReversed().map(eventItem));
}
