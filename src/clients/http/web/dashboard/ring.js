// The membership ring. Lengths are in the units of the SVG's `viewBox`.

import { $, element, svgElement, update } from "../dom.js";
import { byName, formatList } from "./format.js";

const CENTER = 200;
const RADIUS = 115;
const LINE_HEIGHT = 14;
/** Maximum number of nodes for which the ring shows captions. */
const CAPTIONS_MAX = 24;
const NODES_NAMED = 10;
const NAME_LENGTH_MAX = 14;
const STATE_COLORS = { alive: "var(--good)", suspect: "var(--warn)", failed: "var(--bad)" };

const hostOf = (member) => member.addr?.replace(/:\d+$/, "") ?? "";

const pointAt = (angle, radiusX, radiusY) => ({
  x: CENTER + radiusX * Math.cos(angle),
  y: CENTER + radiusY * Math.sin(angle),
});

const outline = (cx, cy, r, fill, stroke) =>
  svgElement("circle", { cx, cy, r, fill, stroke, "stroke-width": 2 });

function caption(member, angle, { dotRadius, showsHosts }) {
  const { name, state, role } = member;
  const { x, y } = pointAt(
    angle,
    RADIUS + dotRadius + (showsHosts ? 62 : 46),
    RADIUS + dotRadius + 24,
  );
  const isAboveCenter = pointAt(angle, RADIUS, RADIUS).y < CENTER;
  const top = showsHosts && isAboveCenter ? y - LINE_HEIGHT : y;
  const shortName = name.length > NAME_LENGTH_MAX ? `${name.slice(0, NAME_LENGTH_MAX - 1)}…` : name;
  const lines = [shortName, state === "alive" ? role : state];
  if (showsHosts) lines.push(hostOf(member));
  return lines.map((line, row) =>
    svgElement("text", { x, y: top + row * LINE_HEIGHT, class: row ? "small" : "" }, line),
  );
}

function marker(member, angle, layout) {
  const { name, addr, state, role } = member;
  const { x, y } = pointAt(angle, RADIUS, RADIUS);
  const tooltip = svgElement("title", {}, `${name}${addr ? ` at ${addr}` : ""}: ${state}`);
  const group = svgElement("g", { "data-name": name, "data-state": state }, tooltip);
  if (role === "coordinator") {
    group.append(outline(x, y, layout.dotRadius + 5, "var(--card)", "var(--accent)"));
  }
  const fill = STATE_COLORS[state] ?? "var(--dim)";
  group.append(svgElement("circle", { cx: x, cy: y, r: layout.dotRadius, fill }));
  if (layout.showsCaptions) group.append(...caption(member, angle, layout));
  return group;
}

/** Lists the coordinator, standbys, suspects and failed nodes, for a ring without captions. */
function notableMembers(nodes) {
  const line = (className, title, isListed) => {
    const names = nodes.filter(isListed).map((node) => node.name);
    const text = `${title}: ${formatList(names, ", ", NODES_NAMED)}`;
    return names.length ? [element("div", { className }, text)] : [];
  };
  return [
    ...line("", "coordinator", (node) => node.role === "coordinator"),
    ...line("dim", "standbys", (node) => node.role === "standby"),
    ...line("warn", "suspect", (node) => node.state === "suspect"),
    ...line("bad", "failed", (node) => node.state === "failed"),
  ];
}

export function renderRing(members, departed) {
  const nodes = [...members, ...departed];
  nodes.sort(byName);
  const layout = {
    dotRadius: Math.max(2, Math.min(16, 300 / nodes.length)),
    showsCaptions: nodes.length <= CAPTIONS_MAX,
    showsHosts: new Set(members.map(hostOf)).size > 1,
  };
  const angleOf = (index) => (2 * Math.PI * index) / nodes.length - Math.PI / 2;
  const noun = members.length === 1 ? "member" : "members";
  update($("notable-members"), ...(layout.showsCaptions ? [] : notableMembers(nodes)));
  $("ring").replaceChildren(
    outline(CENTER, CENTER, RADIUS, "none", "var(--border)"),
    ...nodes.map((node, index) => marker(node, angleOf(index), layout)),
    svgElement("text", { x: CENTER, y: CENTER, class: "count" }, String(members.length)),
    svgElement("text", { x: CENTER, y: CENTER + 18, class: "small" }, noun),
  );
}
