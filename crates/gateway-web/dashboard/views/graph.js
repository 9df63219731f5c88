// Draws exchanges and bindings from left to right, with the queues in the last column. A phone gets them as a list.

import { get } from "../api.js";
import { h, svg } from "../dom.js";
import { shortened } from "../format.js";
import { badge, note } from "../widgets.js";
import { isStream } from "./queues.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Exchange} Exchange
 * @typedef {{ name: string, exchange?: Exchange, column: number, y: number, href?: string, kind?: string,
 *   isOnRoute?: boolean }} Box
 * @typedef {{ from: Box, to: Box, labels: string[], isAlternate: boolean }} Edge
 */

const BOXES_MAX = 80;
/** In pixels. */
const [WIDTH, HEIGHT, COLUMN, ROW] = [250, 32, 448, 48];
/** A queue's type changes only if the queue is deleted and declared again. */
const KINDS_KEPT_MS = 60_000;

/** @type {Map<string, { kind: string, untilMs: number }>} By the URL of the queue. */
const kinds = new Map();

/**
 * @param {View} view
 * @param {Exchange[]} exchanges
 * @param {Exchange[]} roots Drawn with everything that their bindings lead to.
 * @param {{ queues: string[], exchanges: string[] } | null} route Highlighted.
 * @returns {Promise<HTMLElement>}
 */
export async function graph(view, exchanges, roots, route) {
  const { boxes, edges, isTruncated } = layout(exchanges, roots);
  await Promise.all(
    boxes.map(async (box) => {
      const { name, exchange } = box;
      box.href = exchange ? view.withParams({ exchange: name }) : view.url(["queues", name]);
      box.isOnRoute = (exchange ? route?.exchanges : route?.queues)?.includes(name);
      box.kind = exchange?.kind ?? (await queueKind(view, name));
    }),
  );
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
    boxes.map(drawBox),
  );
  return h(
    "div",
    { class: "scroll" },
    picture,
    list(boxes, edges),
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
 * @param {View} view
 * @param {string} name
 * @returns {Promise<string>} `queue` or `stream`, which a binding does not say. Empty if that cannot be read.
 */
async function queueKind(view, name) {
  const key = view.url(["queues", name]);
  const known = kinds.get(key);
  if (known && Date.now() < known.untilMs) return known.kind;
  /** @type {import("../types.js").Queue | null} */
  const queue = await get(view, ["queues", name]).catch(() => null);
  const kind = !queue ? "" : isStream(queue) ? "stream" : "queue";
  kinds.set(key, { kind, untilMs: Date.now() + KINDS_KEPT_MS });
  return kind;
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
    svg("text", { class: "key", ...place }, shortened(label, 26)),
  );
}

/**
 * @param {Box} box
 * @returns {SVGElement}
 */
function drawBox({ name, exchange, column, y, href, kind, isOnRoute }) {
  return svg(
    "a",
    { href, class: isOnRoute && "good" },
    svg("title", {}, name),
    svg("rect", { x: column * COLUMN, y, width: WIDTH, height: HEIGHT, rx: exchange ? HEIGHT / 2 : 3 }),
    // Long names often differ only at their ends.
    svg(
      "text",
      { x: column * COLUMN + 12, y: y + 21 },
      name.length > 25 ? `${name.slice(0, 12)}…${name.slice(-12)}` : name,
    ),
    svg("text", { class: "kind", x: column * COLUMN + WIDTH - 12, y: y + 21, "text-anchor": "end" }, kind),
  );
}

/**
 * @param {Box[]} boxes
 * @param {Edge[]} edges
 * @returns {HTMLElement} Each exchange with its targets.
 */
function list(boxes, edges) {
  /** @type {(box: Box) => import("../dom.js").Child[]} */
  const named = ({ name, href, kind, isOnRoute }) => [
    h("a", { href }, name),
    " ",
    kind && badge(kind, isOnRoute ? "good" : ""),
  ];
  /** @type {(edge: Edge) => HTMLElement} */
  const target = ({ to, labels }) => h("dd", {}, h("small", {}, labels.filter(Boolean).join(", ")), "→ ", named(to));
  const entries = boxes
    .filter(({ exchange }) => exchange)
    .flatMap((box) => [h("dt", {}, named(box)), ...edges.filter(({ from }) => from === box).map(target)]);
  return h("dl", { class: "routes" }, entries);
}
