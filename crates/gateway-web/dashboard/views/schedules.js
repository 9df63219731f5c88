// The schedules of a vhost: their list, one with its message, and the dialog that adds one.

import { ask, perform, sentence } from "../actions.js";
import { get, now, request } from "../api.js";
import { h } from "../dom.js";
import { parseDuration, read } from "../fields.js";
import { duration, number, time } from "../format.js";
import { alert, badge, button, filters, link, note, pairs, section, table, tiles } from "../widgets.js";
import { bodySection, entries, headersSection } from "./message.js";
import { MESSAGE_GROUPS, messageFields, messageOf } from "./publish.js";

/**
 * @typedef {import("../route.js").View} View
 * @typedef {import("../dom.js").Child} Child
 * @typedef {import("../types.js").Schedule} Schedule
 * @typedef {import("../types.js").Occurrence} Occurrence
 */

const PAGE_SIZE = 50;
/** @type {[title: string, key: keyof Schedule["counts"]][]} */
const COUNTS = [
  ["Published", "published"],
  ["Skipped", "skipped"],
  ["Unroutable", "unroutable"],
  ["Refused", "refused"],
  ["Missed", "missed"],
];

/**
 * @param {View} view
 * @returns {Promise<Child[]>}
 */
export async function schedulesView(view) {
  const [search, last, from] = ["search", "last", "from"].map((name) => view.params.get(name));
  /** @type {{ schedules: Schedule[], next: string | null }} */
  const { schedules, next } = await get(view, ["schedules"], {
    search,
    refused: Boolean(last),
    from,
    limit: PAGE_SIZE,
  });
  const ifEmpty = search || last || from ? "No schedule matches." : "This vhost has no schedules.";
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, "Schedules"),
      button("New schedule", () => add(view)),
    ),
    h(
      "section",
      {},
      filters(
        view,
        [
          { name: "search", label: "Search", type: "search", value: search, hint: "part of a name" },
          { name: "last", label: "Last occurrence", options: ["", "refused"], value: last },
        ],
        null,
      ),
      table(schedules, ({ name }) => name, ifEmpty, [
        ["Name", ({ name }) => link(view, name, ["schedules", name]), "text"],
        ["Target", (schedule) => target(view, schedule), "text"],
        ["Timing", timing, "text"],
        ["Next", ({ next_ms: [ms] }) => (ms ? h("span", { title: time(ms) }, until(ms)) : "–")],
        ["State", (schedule) => [state(schedule), refusal(schedule)], "text"],
        ...COUNTS.filter(([, key]) => schedules.some(({ counts }) => counts[key])).map(countColumn),
      ]),
    ),
    h(
      "div",
      { class: "row" },
      from && h("a", { href: view.withParams({ from: null }) }, "First page"),
      next && h("a", { href: view.withParams({ from: next }) }, "Next page"),
    ),
  ];
}

/**
 * @param {View} view
 * @param {string} name
 * @returns {Promise<Child[]>}
 */
export async function scheduleView(view, name) {
  /** @type {Schedule} */
  const schedule = await get(view, ["schedules", name]);
  const { paused, last, last_refused, next_ms } = schedule;
  const inZone = timesInZone(schedule);
  const isOtherZone = schedule.cron !== null && next_ms.some((ms, at) => time(ms) !== inZone[at]);
  return [
    h(
      "div",
      { class: "row" },
      h("h1", {}, name, " ", state(schedule)),
      button("Run now", () => run(view, name)),
      button(paused ? "Resume" : "Pause", () => setPaused(view, name, !paused)),
      button("Delete schedule", () => remove(view, name), "danger"),
    ),
    refusal(schedule),
    tiles(COUNTS.map(([title, key]) => [title, number(schedule.counts[key])])),
    h(
      "div",
      { class: "columns" },
      section(
        "Definition",
        pairs([
          ["Target", target(view, schedule)],
          ["Timing", timing(schedule)],
          ["Skip if pending", schedule.skip_if_pending ? "yes" : "no"],
          ["Mandatory", schedule.exchange && (schedule.mandatory ? "yes" : "no")],
          ["Owner", schedule.owner],
        ]),
      ),
      section(
        "Occurrences",
        pairs([
          ["Next", next_ms.map((ms) => `${time(ms)} (${until(ms)})`).join("\n") || "none"],
          ["In its zone", isOtherZone && inZone.join("\n")],
          ["Last", last ? occurrence(view, last) : "none"],
          ["Last refused", last?.result !== "refused" && last_refused && occurrence(view, last_refused)],
        ]),
      ),
    ),
    ...messageSections(view, schedule),
  ];
}

/**
 * @param {View} view
 * @param {Schedule} schedule
 * @returns {Child[]}
 */
function messageSections(view, { name, message }) {
  if (!message) return [note("Only the owner, and users who may read the target, see the message.")];
  const { headers: _, ...properties } = message.properties ?? {};
  const fields = pairs([
    ["Routing key", message.routing_key],
    ["Priority", message.priority],
    ["Group", message.group],
    ["Dedup id", message.dedup_id],
    ["Delay", message.delay_ms && duration(message.delay_ms)],
    ["Time to live", message.ttl_ms && duration(message.ttl_ms)],
    ...entries(properties),
  ]);
  return [
    h("div", { class: "columns" }, section("Message", fields), headersSection(message)),
    bodySection(view, message, name),
  ];
}

/**
 * @param {Schedule} schedule
 * @returns {Child} Nothing unless its last occurrence was refused.
 */
function refusal({ last }) {
  return (
    last?.result === "refused" && alert("danger", `The last occurrence was refused. ${sentence(last.error ?? "")}`)
  );
}

/**
 * @param {[title: string, key: keyof Schedule["counts"]]} count
 * @returns {import("../widgets.js").Column<Schedule>}
 */
function countColumn([title, key]) {
  return [title, ({ counts }) => number(counts[key]), "number"];
}

/**
 * @param {View} view
 * @param {Schedule} schedule
 * @returns {HTMLElement}
 */
function target(view, { queue, exchange }) {
  return queue
    ? link(view, queue, ["queues", queue])
    : h("span", {}, "exchange ", link(view, exchange, ["routing"], { exchange }));
}

/**
 * @param {Schedule} schedule
 * @returns {Child}
 */
function timing({ cron, zone, every_ms }) {
  return every_ms ? `every ${duration(every_ms)}` : h("span", {}, h("code", {}, cron), ` ${zone ?? "UTC"}`);
}

/**
 * @param {Schedule} schedule
 * @returns {HTMLElement}
 */
function state({ paused, overdue, waiting_for_shard: shard }) {
  if (shard) return badge(`waiting for shard ${shard}`, "danger");
  if (overdue) return badge("overdue", "danger");
  return paused ? badge("paused", "warning") : badge("active", "good");
}

/**
 * @param {Schedule} schedule
 * @returns {string[]} Its next times in its own zone, whose offsets the node has given.
 */
function timesInZone({ next_ms, next_local }) {
  return next_ms.map((ms, at) => {
    const [, sign, hours = 0, minutes = 0] = next_local[at].match(/([+-])(\d\d):(\d\d)/) ?? [];
    return time(ms, (sign === "-" ? -1 : 1) * (60 * Number(hours) + Number(minutes)));
  });
}

/**
 * @param {number} ms
 * @returns {string}
 */
function until(ms) {
  const seconds = Math.round((ms - now()) / 1000);
  return seconds > 0 ? `in ${duration(seconds * 1000, 2)}` : "now";
}

/**
 * @param {View} view
 * @param {Occurrence} occurrence
 * @returns {HTMLElement}
 */
function occurrence(view, occurrence) {
  return h("span", {}, `${time(occurrence.at_ms)}\n`, outcome(view, occurrence));
}

/**
 * @param {View} view
 * @param {Occurrence} occurrence
 * @returns {Child[]}
 */
function outcome(view, { result, message_id: id, error }) {
  if (id) return ["Published ", link(view, id, ["trace"], { id }), "."];
  const text = {
    pending: "Skipped: the previous message is not acked yet.",
    duplicate: "Skipped: the dedup id is known.",
    unroutable: "Dropped as unroutable: no binding leads it to a queue.",
    refused: `Refused. ${sentence(error ?? "")}`,
  }[result];
  return [text ?? result];
}

/** @param {View} view */
function add(view) {
  ask(view, {
    title: "New schedule",
    text: "Give either a cron expression or an interval.",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "kind", label: "Target", options: ["queue", "exchange"] },
      { name: "target", label: "Name of the target", required: true },
      { name: "cron", label: "Cron expression", hint: "30 2 * * mon-fri" },
      { name: "zone", label: "Its time zone", value: Intl.DateTimeFormat().resolvedOptions().timeZone },
      { name: "every_ms", label: "Interval", hint: "5m" },
      ...messageFields(null),
    ],
    groups: [
      {
        title: "Routing through an exchange",
        fields: [
          { name: "routing_key", label: "Routing key" },
          { name: "if_unroutable", label: "If the exchange has no route", options: ["refuse", "drop"] },
        ],
      },
      {
        title: "Skipping and replacing",
        fields: [
          { name: "if_pending", label: "While the last message is not acked", options: ["publish", "skip"] },
          { name: "if_exists", label: "If the name is in use", options: ["refuse", "replace"] },
        ],
      },
      ...MESSAGE_GROUPS,
    ],
    submit: "Add",
    run: async ({ name, if_exists, kind, target, cron, zone, if_pending, if_unroutable, ...values }) => {
      const input = {
        [kind]: target.trim(),
        ...(cron.trim() && { cron, zone: zone.trim() }),
        every_ms: await read(view, values, "every_ms", parseDuration),
        skip_if_pending: if_pending === "skip",
        mandatory: if_unroutable === "drop" ? false : undefined,
        message: await messageOf(view, values),
      };
      const path = ["schedules", name.trim()];
      /** @type {{ schedule: Schedule | null }} */
      const { schedule } = await request(view, "PUT", path, { replace: if_exists === "replace" }, input);
      return ["Schedule ", link(view, path[1], path), " is saved.", nextTimes(schedule)];
    },
  });
}

/**
 * @param {Schedule | null} schedule
 * @returns {Child}
 */
function nextTimes(schedule) {
  return schedule?.next_local.length ? ` Next: ${timesInZone(schedule).join(", ")}.` : null;
}

/**
 * @param {View} view
 * @param {string} name
 */
function run(view, name) {
  ask(view, {
    title: `Run ${name} now?`,
    text: "This publishes its message once. The next occurrence stays as planned.",
    submit: "Run now",
    run: async () => {
      /** @type {{ occurrence: Occurrence }} */
      const answer = await request(view, "POST", ["schedules", name, "run"]);
      return outcome(view, answer.occurrence);
    },
  });
}

/**
 * @param {View} view
 * @param {string} name
 * @param {boolean} isPaused
 */
function setPaused(view, name, isPaused) {
  perform(view, async () => {
    /** @type {{ schedule: Schedule | null }} */
    const { schedule } = await request(view, "POST", ["schedules", name, isPaused ? "pause" : "resume"]);
    return [`The schedule is ${isPaused ? "paused" : "active"}.`, nextTimes(schedule)];
  });
}

/**
 * @param {View} view
 * @param {string} name
 */
function remove(view, name) {
  ask(view, {
    title: `Delete ${name}?`,
    text: "The messages that it has published stay. It cannot be undone.",
    submit: "Delete schedule",
    isDestructive: true,
    run: async () => {
      await request(view, "DELETE", ["schedules", name]);
      if (view.isCurrent()) location.assign(view.url(["schedules"]));
      return [`Deleted the schedule ${name}.`];
    },
  });
}
