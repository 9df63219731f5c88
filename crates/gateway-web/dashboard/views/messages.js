// The messages of a queue: browsing, publishing, and moving, deleting or running those that are selected.

import { ask, notify, sentence } from "../actions.js";
import { get, request } from "../api.js";
import { h } from "../dom.js";
import { age, bytes, count, parseCount, parseDuration, parsePairs, shortened } from "../format.js";
import { params, withParams } from "../route.js";
import { badge, button, filters, link, table } from "../widgets.js";

/** @typedef {import("../types.js").Message} Message */

const PAGE_SIZE = 25;
/** The node scans a bounded part of a queue for each request, so a page can be empty although more messages match. */
const REQUESTS_MAX = 10;
const API_PAGE_SIZE_MAX = 1_000;

/**
 * @param {string} queue
 * @param {import("../route.js").Params} filter
 * @param {number} wanted
 * @returns {Promise<{ messages: Message[], next: number | null }>} `next` is null at the end of the queue.
 */
export async function browse(queue, filter, wanted) {
  /** @type {Message[]} */
  const messages = [];
  let from = filter.from;
  for (let requests = 1; ; requests++) {
    const limit = Math.min(wanted - messages.length, API_PAGE_SIZE_MAX);
    /** @type {{ messages: Message[], next: number | null }} */
    const page = await get(["queues", queue, "messages"], { ...filter, from, limit });
    messages.push(...page.messages);
    from = page.next;
    const isFull = messages.length >= wanted || (filter.body && messages.length > 0);
    if (!page.next || isFull || requests === REQUESTS_MAX) return { messages, next: page.next || null };
  }
}

/**
 * @param {import("../types.js").Queue} queue
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function messagesTab({ name }) {
  const [state, header, group, from] = ["state", "header", "group", "from"].map((key) => params().get(key));
  const form = filters(
    [
      { name: "state", label: "State", value: state, options: ["", "ready", "delayed", "leased", "dead"] },
      { name: "header", label: "Header", value: header, hint: "name=value" },
      { name: "group", label: "Group", value: group },
    ],
    "Filter",
  );
  if (header && !header.includes("=")) return [h("section", {}, form, h("p", {}, "Write the header as name=value."))];
  const { messages, next } = await browse(name, { state, header, group, from, body: true }, PAGE_SIZE);
  const selectAll = h("input", { type: "checkbox", "aria-label": "Select all", onchange: toggleAll });
  const selected = () =>
    checkboxes()
      .filter((box) => box.checked)
      .map((box) => box.value);
  return [
    h(
      "section",
      {},
      form,
      table(
        messages,
        (message) => message.message_id,
        next ? "No match in this part of the queue." : "No messages match.",
        [
          [
            selectAll,
            ({ message_id }) =>
              h("input", { type: "checkbox", value: message_id, "aria-label": `Select ${message_id}` }),
          ],
          ["Id", ({ message_id }) => link(message_id, ["queues", name, "messages", message_id])],
          ["State", (message) => badge(message.state)],
          ["Age", (message) => age(message.published_at_ms), "number"],
          ["Failed attempts", (message) => message.attempts, "number"],
          ["Group", (message) => shortened(message.group ?? "", 30)],
          ["Size", (message) => bytes(message.content_bytes), "number"],
          [
            "Body",
            ({ body }) => (body === undefined ? badge("binary", "") : h("code", {}, shortened(body, 100))),
            "text",
          ],
        ],
      ),
    ),
    h(
      "div",
      { class: "row" },
      messages.length > 0 && operations(name, selected),
      from && h("a", { href: withParams({ from: null }) }, "First page"),
      next && h("a", { href: withParams({ from: next }) }, "Next page"),
    ),
  ];
}

/**
 * @param {string} queue
 * @param {() => string[]} chosen Returns the message ids.
 * @returns {HTMLElement[]} A button for each operation.
 */
export function operations(queue, chosen) {
  /**
   * @param {string} label
   * @param {string} operation The last segment of its path.
   * @param {(messages: string) => Omit<import("../actions.js").Action, "submit" | "run">} describe
   * @returns {HTMLElement}
   */
  const offer = (label, operation, describe) => {
    const open = () => {
      const ids = chosen();
      if (!ids.length) return notify("warning", ["Select messages first."]);
      ask({
        ...describe(count(ids.length, "message")),
        submit: label,
        run: async (values) =>
          report(await request("POST", ["queues", queue, operation], {}, { ...values, message_ids: ids })),
      });
    };
    return button(label, open, label === "Delete" ? "danger" : undefined);
  };
  return [
    offer("Run now", "reschedule-messages", (messages) => ({
      title: `Run ${messages} now?`,
      text: "A delayed message becomes ready at once.",
    })),
    offer("Move", "move-messages", (messages) => ({
      title: `Move ${messages}?`,
      fields: [{ name: "to", label: "To queue", required: true }],
    })),
    offer("Delete", "delete-messages", (messages) => ({
      title: `Delete ${messages}?`,
      text: "This cannot be undone.",
      isDestructive: true,
    })),
  ];
}

/** @param {string} queue */
export function publish(queue) {
  ask({
    title: `Publish to ${queue}`,
    fields: [
      { name: "body", label: "Body", type: "lines" },
      { name: "headers", label: "Headers, one name=value on each line", type: "lines" },
      { name: "delay", label: "Delay", hint: "30s" },
      { name: "priority", label: "Priority", hint: "0 to 9" },
      { name: "group", label: "Group" },
      { name: "dedup_id", label: "Dedup id" },
    ],
    submit: "Publish",
    run: async ({ headers, delay, priority, ...texts }) => {
      const parsed = { headers: parsePairs(headers), delay_ms: parseDuration(delay), priority: parseCount(priority) };
      /** @type {{ message_id: string, duplicates: unknown[] }} */
      const { message_id: id, duplicates } = await request("POST", ["publish"], {}, { queue, ...texts, ...parsed });
      return [
        duplicates.length ? "Not published: it is a duplicate of " : "Published ",
        link(id, ["trace"], { id }),
        ".",
      ];
    },
  });
}

/**
 * @param {{ results: { message?: string }[] }} answer A result with a message has failed.
 * @returns {string[]}
 */
function report({ results }) {
  const failures = results.flatMap(({ message }) => message ?? []);
  if (failures.length === results.length) throw new Error(failures[0]);
  const done = `Done for ${count(results.length - failures.length, "message")}.`;
  return failures.length ? [`${done} It failed for ${failures.length}. ${sentence(failures[0])}`] : [done];
}

/** @returns {HTMLInputElement[]} */
function checkboxes() {
  return [...document.querySelectorAll("tbody input")].filter((box) => box instanceof HTMLInputElement);
}

/** @param {Event} event */
function toggleAll({ target }) {
  for (const box of checkboxes()) box.checked = /** @type {HTMLInputElement} */ (target).checked;
}
