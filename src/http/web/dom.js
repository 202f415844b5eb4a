// DOM construction. Labels and file names are untrusted, so strings always become text nodes.

export const $ = (id) => document.getElementById(id);

/** Creates an HTML element with the given DOM properties. */
export function element(tag, properties, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  node.append(...children);
  return node;
}

/** Creates an SVG element with the given attributes. */
export function svgElement(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}
