// Builds DOM nodes, and updates the page in place, so that focus, selection and scroll positions survive a poll.
/** @import { Child, Props } from "./types.js" */

/** @param {Child} child @returns {Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child === null || child === undefined || child === false || child === "") return [];
  return [child instanceof Node ? child : new Text(String(child))];
}

/** @template {Element} E @param {E} element @param {Props} props @param {Child} children */
function fill(element, props, children) {
  for (const [name, value] of Object.entries(typeof props === "string" ? { class: props || null } : props)) {
    if (name.startsWith("on")) Reflect.set(element, name, value);
    else if (value !== null && value !== undefined && (value !== false || name.startsWith("aria-"))) {
      element.setAttribute(name, String(value));
    }
  }
  for (const node of nodes(children)) element.append(node);
  return element;
}

/** @template {keyof HTMLElementTagNameMap} T @param {T} tag @param {Props} [props] @param {Child[]} children */
export const h = (tag, props = "", ...children) => fill(document.createElement(tag), props, children);

/** @param {string} tag @param {Props} props @param {Child[]} children */
export const svg = (tag, props, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), props, children);

/** @param {string} selector */
export const find = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @param {Node} node */
const identity = (node) => `${node.nodeName} ${node instanceof Element ? node.getAttribute("data-key") : ""}`;

/**
 * Makes the children of `parent` equal to new nodes. It keeps each old node with the same tag and `data-key`. Only the
 * handler `onclick` is carried over, so forms and other nodes with a state of their own stay outside.
 * @param {Element} parent @param {Child[]} children
 */
export function patch(parent, ...children) {
  const wanted = nodes(children);
  const old = Map.groupBy(parent.childNodes, identity);
  const kept = wanted.map((node) => old.get(identity(node))?.shift());
  for (const node of [...old.values()].flat()) node.remove();
  let next = parent.firstChild;
  wanted.forEach((node, index) => {
    const present = kept[index];
    if (present === next) next = present.nextSibling;
    else parent.insertBefore(present ?? node, next);
    if (present instanceof Element && node instanceof Element) {
      for (const name of present.getAttributeNames()) if (!node.hasAttribute(name)) present.removeAttribute(name);
      for (const { name, value } of node.attributes) {
        if (present.getAttribute(name) !== value) present.setAttribute(name, value);
      }
      Reflect.set(present, "onclick", Reflect.get(node, "onclick"));
      patch(present, [...node.childNodes]);
    } else if (present && present.nodeValue !== node.nodeValue) present.nodeValue = node.nodeValue;
  });
}
