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

/**
 * Gives `parent` the content of `children`, but keeps its elements where it can. Replacing them
 * would take the focus away, and lose a click that has begun. Event handlers are not copied.
 */
export function update(parent, ...children) {
  const nodes = [...element("div", {}, ...children).childNodes];
  for (const [index, node] of nodes.entries()) {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old.nodeType === Node.TEXT_NODE) old.data = node.data;
    else if (!old.isEqualNode(node)) updateElement(old, node);
  }
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function updateElement(old, node) {
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    // The content security policy forbids setting a style as an attribute.
    if (name === "style") old.style.cssText = node.style.cssText;
    else old.setAttribute(name, value);
  }
  update(old, ...node.childNodes);
}
