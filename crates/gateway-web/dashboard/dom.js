// Builds elements, and updates the page in place. A string always becomes a text node: nothing is parsed as HTML.

/**
 * @typedef {Node | string | number | false | null | undefined} Child
 * @typedef {Record<string, string | number | boolean | null | undefined | ((event: Event) => unknown)>} Attributes
 */

const HANDLERS = ["onclick", "onsubmit", "onchange", "oninput"];

/**
 * @param {string} tag
 * @param {Attributes} attributes `key` identifies an element among its siblings across updates.
 * @param {...(Child | Child[])} children
 * @returns {HTMLElement}
 */
export function h(tag, attributes, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {...(Child | Child[])} children
 * @returns {SVGElement}
 */
export function svg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Makes the children of `parent` equal to `children`. Elements that stay keep their focus, input and selection.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function update(parent, children) {
  const wanted = children.map(toNode);
  const wantedKeys = new Set(wanted.map(keyOf));
  for (const old of [...parent.children]) {
    if (keyOf(old) !== null && !wantedKeys.has(keyOf(old))) old.remove();
  }
  const byKey = new Map([...parent.children].map((old) => [keyOf(old), old]));
  wanted.forEach((node, index) => {
    const here = parent.childNodes[index] ?? null;
    const old = keyOf(node) === null ? here : byKey.get(keyOf(node));
    if (!old || keyOf(old) !== keyOf(node)) {
      parent.insertBefore(node, here);
    } else if (old.nodeName !== node.nodeName) {
      old.replaceWith(node);
    } else {
      if (old !== here) parent.insertBefore(old, here);
      copy(node, old);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/**
 * @param {string} id
 * @returns {HTMLElement} An element of index.html.
 */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/**
 * @param {Node} from
 * @param {Node} to
 */
function copy(from, to) {
  if (!(from instanceof Element && to instanceof Element)) {
    if (to.nodeValue !== from.nodeValue) to.nodeValue = from.nodeValue;
    return;
  }
  for (const name of to.getAttributeNames()) {
    if (!from.hasAttribute(name)) to.removeAttribute(name);
  }
  for (const { name, value } of from.attributes) {
    if (to.getAttribute(name) !== value) to.setAttribute(name, value);
  }
  for (const name of HANDLERS) Reflect.set(to, name, Reflect.get(from, name));
  update(to, [...from.childNodes]);
}

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {(Child | Child[])[]} children
 * @returns {E}
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Reflect.set(element, name, value);
    else if (isPresent(value))
      element.setAttribute(name === "key" ? "data-key" : name, value === true ? "" : `${value}`);
  }
  for (const child of children.flat()) element.append(toNode(child));
  return element;
}

/**
 * @param {Child} child An absent one becomes empty text, so that its siblings keep their positions.
 * @returns {Node}
 */
function toNode(child) {
  return child instanceof Node ? child : new Text(isPresent(child) ? String(child) : "");
}

/**
 * @param {unknown} value
 * @returns {boolean}
 */
function isPresent(value) {
  return value !== false && value !== null && value !== undefined;
}

/**
 * @param {Node} node
 * @returns {string | null}
 */
function keyOf(node) {
  return node instanceof Element ? node.getAttribute("data-key") : null;
}
