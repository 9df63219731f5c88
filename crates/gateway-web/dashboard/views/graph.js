// Draws exchanges and bindings from left to right, with the queues in the last column.

import { h, svg } from "../dom.js";
import { shortened } from "../format.js";
import { note } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Exchange} Exchange
 * @typedef {{ name: string, exchange?: Exchange, column: number, y: number }} Box
 * @typedef {{ from: Box, to: Box, labels: string[], isAlternate: boolean }} Edge
 */

const BOXES_MAX = 80;
/** In pixels. */
const [WIDTH, HEIGHT, COLUMN, ROW] = [190, 32, 368, 48];

/**
 * @param {View} view
 * @param {Exchange[]} exchanges
 * @param {Exchange[]} roots Drawn with everything that their bindings lead to.
 * @param {{ queues: string[], exchanges: string[] } | null} route Highlighted.
 * @returns {HTMLElement}
 */
export function graph(view, exchanges, roots, route) {
  const { boxes, edges, isTruncated } = layout(exchanges, roots);
  const width = Math.max(0, ...boxes.map((box) => box.column)) * COLUMN + WIDTH + 4;
  const height = Math.max(0, ...boxes.map((box) => box.y + HEIGHT)) + 4;
  const picture = svg(
    "svg",
    {
      class: "graph",
      width,
      height,
      viewBox: `-2 -2 ${width} ${height}`,
      role: "group",
      "aria-label": "Routing graph",
    },
    edges.map(drawEdge),
    boxes.map((box) =>
      drawBox(view, box, Boolean((box.exchange ? route?.exchanges : route?.queues)?.includes(box.name))),
    ),
  );
  return h(
    "div",
    { class: "scroll" },
    picture,
    isTruncated && note(`Only ${BOXES_MAX} exchanges and queues are drawn.`),
  );
}

/**
 * @param {import("../types.js").Binding} binding
 * @returns {string}
 */
export function condition({ routing_key, headers }) {
  const tests = headers ? [...Object.entries(headers.headers).map((pair) => pair.join("=")), ...headers.present] : [];
  return [routing_key, tests.join(headers?.any ? " or " : " and ")].filter(Boolean).join(" ");
}

/**
 * Walks depth-first, so that each box lies beside the exchange that first leads to it.
 * @param {Exchange[]} exchanges
 * @param {Exchange[]} roots
 * @returns {{ boxes: Box[], edges: Edge[], isTruncated: boolean }}
 */
function layout(exchanges, roots) {
  const byName = new Map(exchanges.map((exchange) => [exchange.name, exchange]));
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  /** @type {Edge[]} */
  const edges = [];
  let [rows, isTruncated] = [0, false];
  /** @type {(name: string, exchange: Exchange | undefined, column: number) => Box | undefined} */
  const visit = (name, exchange, column) => {
    const key = `${exchange ? "exchange" : "queue"} ${name}`;
    isTruncated ||= !boxes.has(key) && boxes.size >= BOXES_MAX;
    if (boxes.has(key) || isTruncated) return boxes.get(key);
    const [box, firstRow] = [{ name, exchange, column, y: 0 }, rows];
    boxes.set(key, box);
    for (const target of exchange ? targets(exchange) : []) {
      if (!target.isQueue && !byName.has(target.name)) continue;
      const to = visit(target.name, target.isQueue ? undefined : byName.get(target.name), column + 1);
      const same = edges.find((edge) => edge.from === box && edge.to === to);
      if (same) same.labels.push(target.label);
      else if (to) edges.push({ from: box, to, labels: [target.label], isAlternate: target.isAlternate });
    }
    rows = Math.max(rows, firstRow + 1);
    box.y = ((firstRow + rows - 1) / 2) * ROW;
    return box;
  };
  const bound = new Set(roots.flatMap(targets).flatMap(({ name, isQueue }) => (isQueue ? [] : name)));
  for (const root of [...roots.filter(({ name }) => !bound.has(name)), ...roots]) visit(root.name, root, 0);
  const last = Math.max(0, ...[...boxes.values()].map((box) => box.column));
  for (const box of boxes.values()) if (!box.exchange) box.column = last;
  return { boxes: [...boxes.values()], edges, isTruncated };
}

/**
 * @param {Exchange} exchange
 * @returns {{ name: string, isQueue: boolean, label: string, isAlternate: boolean }[]}
 */
function targets({ bindings, settings: { alternate_exchange: alternate } }) {
  const bound = bindings.map((it) => ({
    name: it.name,
    isQueue: it.destination === "queue",
    label: condition(it),
    isAlternate: false,
  }));
  return alternate ? [...bound, { name: alternate, isQueue: false, label: "if unroutable", isAlternate: true }] : bound;
}

/**
 * @param {Edge} edge
 * @param {number} index
 * @param {Edge[]} edges
 * @returns {SVGElement}
 */
function drawEdge({ from, to, labels, isAlternate }, index, edges) {
  const [x1, y1, x2, y2] = [from.column * COLUMN + WIDTH, from.y + HEIGHT / 2, to.column * COLUMN, to.y + HEIGHT / 2];
  const label = labels.filter(Boolean).join(", ");
  // The first edge into a box is labelled at the box, and the others at their source.
  const isFirst = edges.findIndex((edge) => edge.to === to) === index;
  const place = isFirst ? { x: x2 - 10, y: y2 - 5, "text-anchor": "end" } : { x: x1 + 32, y: y1 + (y2 < y1 ? -2 : 12) };
  const d = `M${x1} ${y1}C${x1 + 35} ${y1} ${x1 + 35} ${y2} ${x1 + 70} ${y2}H${x2}m-6 -4l6 4l-6 4`;
  return svg(
    "g",
    {},
    svg("title", {}, label),
    svg("path", { d, class: isAlternate && "alternate" }),
    svg("text", { class: "key", ...place }, shortened(label, 22)),
  );
}

/**
 * @param {View} view
 * @param {Box} box
 * @param {boolean} isOnRoute
 * @returns {SVGElement}
 */
function drawBox(view, { name, exchange, column, y }, isOnRoute) {
  const kind = exchange?.kind ?? "queue";
  return svg(
    "a",
    { href: exchange ? view.withParams({ exchange: name }) : view.url(["queues", name]), class: isOnRoute && "good" },
    svg("title", {}, `${name} (${kind})`),
    svg("rect", { x: column * COLUMN, y, width: WIDTH, height: HEIGHT, rx: exchange ? HEIGHT / 2 : 3 }),
    svg("text", { x: column * COLUMN + 12, y: y + 21 }, shortened(name, 17)),
    svg("text", { class: "kind", x: column * COLUMN + WIDTH - 12, y: y + 21, "text-anchor": "end" }, kind),
  );
}
