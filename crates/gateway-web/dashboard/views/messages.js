// The messages of a queue: browsing, and moving, deleting or running those that are selected.

import { ask, errorText, notify, sentence } from "../actions.js";
import { isUnknown, now, request, requestWithText } from "../api.js";
import { h } from "../dom.js";
import { age, bytes, count, duration, number, shortened, time } from "../format.js";
import { badge, button, errorBlock, filters, link, skippedAlerts, table } from "../widgets.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../types.js").Message & { copy_id: string, has_copies: boolean,
 *   properties?: { headers?: Record<string, unknown> } | null }} Message
 * @typedef {{ messages: Message[], next: string | null, queue_id?: string, skipped_shards?: number[] }} Page
 *   `next` is null at the end.
 * @typedef {import("../route.js").Params} Params
 */

export const PAGE_SIZE = 25;
/** A page with bodies ends early at this size. */
const PAGE_BYTES_MAX = 2 * 1024 * 1024;
const API_PAGE_SIZE_MAX = 1_000;
const FILTERS = ["state", "header", "group", "origin_queue", "reason", "error", "without_error"];

/**
 * @param {View} view
 * @param {string} queue
 * @param {Params} filter
 * @param {number} wanted
 * @returns {Promise<Page>}
 */
export async function browse(view, queue, filter, wanted) {
  /** @type {Page} */
  const found = { messages: [], next: null };
  for await (const { messages, next, skipped_shards } of pages(view, queue, filter, wanted)) {
    found.messages.push(...messages);
    found.skipped_shards = [found.skipped_shards ?? [], skipped_shards ?? []].flat();
    found.next = next;
    if (filter.body && found.messages.reduce((sum, message) => sum + message.content_bytes, 0) > PAGE_BYTES_MAX) break;
  }
  return found;
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {Params} filter
 * @param {number} wanted
 * @returns {Promise<string[]>} The copy ids of the first messages that match.
 */
export async function copyIds(view, queue, filter, wanted) {
  const ids = [];
  for await (const { messages } of pages(view, queue, filter, wanted))
    ids.push(...messages.map(({ copy_id }) => copy_id));
  return ids;
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {Params} filter
 * @param {number} wanted
 * @returns {AsyncGenerator<Page>}
 */
async function* pages(view, queue, filter, wanted) {
  for (let [from, left] = [filter.from, wanted]; left > 0; ) {
    const limit = Math.min(left, API_PAGE_SIZE_MAX);
    const page = await browsePage(view, queue, { ...filter, from, limit });
    yield page;
    if (!page.next) return;
    [from, left] = [page.next, left - page.messages.length];
  }
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {Params} query
 * @returns {Promise<Page>} Its `next` is text, because a position can exceed 2^53.
 */
export async function browsePage(view, queue, query) {
  const path = ["queues", queue, "messages"];
  const { answer, text } = await requestWithText(view, "GET", path, { skip_unavailable: true, ...query });
  // The messages come first, and may have a header of that name.
  return { ...answer, next: text.slice(text.lastIndexOf('"next":')).match(/^"next":(\d+)/)?.[1] ?? null };
}

/**
 * @param {View} view
 * @param {import("../types.js").Queue} queue
 * @returns {Promise<import("../dom.js").Child[]>}
 */
export async function messagesTab(view, { name, counts }) {
  const filter = Object.fromEntries(FILTERS.map((key) => [key, view.params.get(key)]));
  const { state, header, group, origin_queue, reason, error } = filter;
  const from = view.params.get("from");
  const form = filters(
    view,
    [
      { name: "state", label: "State", value: state, options: ["", "ready", "delayed", "leased", "dead"] },
      { name: "header", label: "Header", value: header, hint: "name=value" },
      { name: "group", label: "Group", value: group },
      { name: "origin_queue", label: "Dead letters from", value: origin_queue, hint: "queue" },
    ],
    "Filter",
  );
  if (header && !header.includes("=")) return [h("section", {}, form, h("p", {}, "Write the header as name=value."))];
  const { messages, next, skipped_shards } = await browse(view, name, { ...filter, from, body: true }, PAGE_SIZE);
  const hasPages = Boolean(from || next);
  const selected = async () => {
    const ids = (/** @type {string} */ state) => checkboxes(`tbody input${state}`).map((box) => box.value);
    const [all] = checkboxes("#select-all");
    if (!hasPages || !all?.checked) return ids(":checked");
    const excluded = all.indeterminate ? ids(":not(:checked)") : [];
    const matching = await copyIds(view, name, filter, counts.ready + counts.delayed + counts.leased + counts.dead);
    return matching.filter((id) => !excluded.includes(id));
  };
  const clear = h(
    "a",
    { href: view.withParams({ reason: null, error: null, without_error: null, from: null }) },
    "Clear",
  );
  const where = skipped_shards?.length ? " in the other partitions" : "";
  return [
    h("div", {}, skippedAlerts(skipped_shards)),
    h(
      "section",
      {},
      form,
      reason &&
        h(
          "p",
          {},
          `Only dead letters with the reason ${reason} and `,
          error ? ["this error:", errorBlock(error)] : "no error. ",
          clear,
        ),
      table(messages, (message) => message.copy_id, `No messages match${where}.`, columns(view, name, messages)),
    ),
    h(
      "div",
      { class: "row" },
      messages.length > 0 && operations(view, name, selected),
      from && h("a", { href: view.withParams({ from: null }) }, "First page"),
      next && h("a", { href: view.withParams({ from: next }) }, "Next page"),
      hasPages && h("span", { class: "muted" }, "Select all includes the other pages."),
    ),
  ];
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {Message[]} messages
 * @returns {import("../widgets.js").Column<Message>[]} Those in which any of the messages has a value.
 */
function columns(view, queue, messages) {
  const selectAll = h("input", {
    type: "checkbox",
    id: "select-all",
    key: view.hash,
    "aria-label": "Select all",
    onchange: toggleAll,
  });
  /** @type {import("../widgets.js").Column<Message>[]} */
  const all = [
    [
      selectAll,
      (message) =>
        h("input", {
          type: "checkbox",
          value: message.copy_id,
          "aria-label": `Select ${shownId(message)}`,
          onchange: updateSelectAll,
        }),
    ],
    ["Id", (message) => link(view, shownId(message), ["queues", queue, "messages", message.copy_id])],
    ["State", (message) => badge(message.state)],
    ["Published", (message) => `${age(message.published_at_ms)} ago`, "number"],
    [
      "Due",
      ({ ready_at_ms: at }) => at && h("span", { title: time(at) }, `in ${duration(Math.max(at - now(), 0), 2)}`),
    ],
    [
      "Origin",
      ({ dead_letter: letter }) =>
        letter && link(view, shortened(letter.origin_queue, 30), ["queues", letter.origin_queue]),
      "name",
    ],
    ["Failed attempts", (message) => message.attempts || null, "number"],
    ["Group", ({ group }) => group && shortened(group, 30), "name"],
    ["Size", (message) => bytes(message.content_bytes), "number"],
    ["Last error", ({ last_error }) => last_error && errorBlock(shortened(last_error, 100)), "text"],
    ["Body", bodyCell, "text"],
  ];
  return all.filter(([, cell]) => messages.some(cell));
}

/**
 * @param {Message} message
 * @returns {HTMLElement}
 */
export function bodyCell(message) {
  const body = message.amqp1_text ?? message.body;
  return body === undefined ? badge("binary", "") : h("code", {}, shortened(body, 60));
}

/**
 * @param {Message} message
 * @returns {string}
 */
export function shownId(message) {
  return message.has_copies ? message.copy_id : message.message_id;
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {() => Promise<string[]>} chosen Returns the copy ids.
 * @returns {HTMLElement[]} A button for each operation.
 */
export function operations(view, queue, chosen) {
  return [
    operation(view, queue, chosen, "Run now", "reschedule-messages", (messages) => ({
      title: `Run ${messages} now?`,
      text: "A delayed message becomes ready at once.",
    })),
    operation(view, queue, chosen, "Move", "move-messages", (messages) => ({
      title: `Move ${messages}?`,
      fields: [{ name: "to", label: "To queue", required: true }],
    })),
    deleteButton(view, queue, chosen),
  ];
}

/**
 * @param {View} view
 * @param {string} queue
 * @param {() => Promise<string[]>} chosen
 * @param {string} [which] Sentences that describe the messages.
 * @returns {HTMLElement}
 */
export function deleteButton(view, queue, chosen, which = "") {
  return operation(view, queue, chosen, "Delete", "delete-messages", (messages) => ({
    title: `Delete ${messages}?`,
    text: `${which}This cannot be undone.`,
    isDestructive: true,
  }));
}

/**
 * The messages are listed before the question, so that the operation applies to exactly those that it counts.
 * @param {View} view
 * @param {string} queue
 * @param {() => Promise<string[]>} chosen
 * @param {string} label
 * @param {string} route The last segment of its path.
 * @param {(messages: string) => Omit<import("../actions.js").Action, "submit" | "run">} describe
 * @returns {HTMLElement}
 */
function operation(view, queue, chosen, label, route, describe) {
  const open = async () => {
    const ids = await chosen();
    if (!ids.length) return notify(view, "warning", ["Select messages first."]);
    ask(view, {
      ...describe(count(ids.length, "message")),
      submit: label,
      run: (values) => inBatches(view, ["queues", queue, route], ids, values),
    });
  };
  return button(
    label,
    () => open().catch((error) => notify(view, "danger", [errorText(error)])),
    label === "Delete" ? "danger" : undefined,
  );
}

/**
 * @param {View} view
 * @param {string[]} path
 * @param {string[]} ids
 * @param {Record<string, string>} values
 * @returns {Promise<import("../dom.js").Child[]>} What was done, also if a later batch failed.
 */
async function inBatches(view, path, ids, values) {
  const failures = [];
  let [sent, stopped] = [0, ""];
  try {
    while (sent < ids.length) {
      const message_ids = ids.slice(sent, sent + API_PAGE_SIZE_MAX);
      /** @type {{ results: { message?: string }[] }} A result with a message has failed. */
      const { results } = await request(view, "POST", path, {}, { ...values, message_ids });
      failures.push(...results.flatMap(({ message }) => message ?? []));
      sent += message_ids.length;
    }
  } catch (error) {
    if (!sent) throw error;
    stopped = ` It stopped with ${isUnknown(error) ? "at most " : ""}${number(ids.length - sent)} left. ${errorText(error)}`;
  }
  if (failures.length === ids.length) throw new Error(failures[0]);
  if (view.isCurrent()) uncheckSelectAll();
  return [
    `Done for ${count(sent - failures.length, "message")}.`,
    failures.length > 0 && ` It failed for ${number(failures.length)}. ${sentence(failures[0])}`,
    stopped,
  ];
}

/**
 * @param {string} selector
 * @returns {HTMLInputElement[]}
 */
function checkboxes(selector) {
  return [...document.querySelectorAll(selector)].filter((box) => box instanceof HTMLInputElement);
}

/** @param {Event} event */
function toggleAll({ target }) {
  for (const box of checkboxes("tbody input")) box.checked = /** @type {HTMLInputElement} */ (target).checked;
}

/** After "Select all", the other pages stay selected until no row of this page is. */
function updateSelectAll() {
  for (const box of checkboxes("#select-all")) {
    box.checked &&= checkboxes("tbody input:checked").length > 0;
    box.indeterminate = box.checked && checkboxes("tbody input:not(:checked)").length > 0;
  }
}

function uncheckSelectAll() {
  for (const box of checkboxes("#select-all")) [box.checked, box.indeterminate] = [false, false];
}
