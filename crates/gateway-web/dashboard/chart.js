// Line charts of the history that the nodes keep.

import { errorText } from "./actions.js";
import { get, now } from "./api.js";
import { h, svg } from "./dom.js";
import { number, zone } from "./format.js";
import { note, section, tabs } from "./widgets.js";

/**
 * @typedef {import("./route.js").View} View
 * @typedef {Record<string, number>} Sample `at_ms`, and a value for each series.
 * @typedef {{ step_ms: number, samples: Sample[] }} History
 */

const DAY_MS = 86_400_000;
/** @type {[range: string, title: string, spanMs: number][]} */
const RANGES = [
  ["10m", "10 minutes", 600_000],
  ["1h", "Hour", 3_600_000],
  ["1d", "Day", DAY_MS],
];
const RATES = {
  in_per_second: "info",
  acked_per_second: "good",
  out_per_second: "delayed",
  redelivered_per_second: "warning",
};
const STREAM_RATES = { in_per_second: RATES.in_per_second };
/** Only the total has it, and only for the role `monitor`. */
const UNROUTABLE = { unroutable_per_second: "danger" };
const DEPTHS = { ready: "ready", delayed: "delayed", leased: "leased", dead: "dead" };
/** Samples that are more steps apart are not joined by a line. */
const GAP_STEPS = 1.5;

/**
 * Draws the rates and the depth by state, over the range that the URL names.
 * @param {View} view
 * @param {string[]} segments The path of the history in the API.
 * @param {import("./types.js").Counts | null} [counts] The current ones, with which the depths end. Null for a stream, which
 *   has only a rate in.
 * @returns {Promise<HTMLElement>}
 */
export async function charts(view, segments, counts) {
  const [range, , spanMs] = RANGES.find(([name]) => name === view.params.get("range")) ?? RANGES[0];
  /** @type {History | string} */
  const history = await get(view, segments, { range }).catch(errorText);
  if (typeof history === "string") return note(`The charts could not be loaded. ${history}`);
  const endMs = Math.max(now(), history.samples.at(-1)?.at_ms ?? 0);
  const samples = history.samples.filter(({ at_ms }) => endMs - at_ms <= spanMs);
  const axis = { endMs, spanMs, gapMs: GAP_STEPS * history.step_ms };
  const hasUnroutable = samples.some((sample) => typeof sample.unroutable_per_second === "number");
  const rates = { ...RATES, ...(hasUnroutable && UNROUTABLE) };
  return h(
    "div",
    { id: "charts" },
    tabs(
      "Range",
      RANGES.map(([name, title]) => [title, view.withParams({ range: name }), name === range]),
    ),
    h(
      "div",
      { class: "columns" },
      chart("Messages per second", samples, counts === null ? STREAM_RATES : rates, axis),
      counts !== null &&
        chart("Messages by state", counts ? [...samples, { ...counts, at_ms: endMs }] : samples, DEPTHS, axis),
    ),
  );
}

/**
 * @param {string} title
 * @param {Sample[]} samples
 * @param {Record<string, string>} tones By the name of the series.
 * @param {{ endMs: number, spanMs: number, gapMs: number }} axis
 * @returns {HTMLElement}
 */
function chart(title, samples, tones, { endMs, spanMs, gapMs }) {
  const [series, last] = [Object.entries(tones), samples.filter(({ at_ms }) => endMs - at_ms < gapMs).at(-1)];
  const peak = Math.max(2, ...samples.flatMap((sample) => series.map(([name]) => sample[name])));
  const step = 10 ** Math.floor(Math.log10(peak));
  const top = Math.ceil(peak / step) * step;
  const lines = series.map(([name, tone]) => {
    const points = samples.map(({ at_ms, [name]: value }, index) => {
      const command = index && at_ms - samples[index - 1].at_ms < gapMs ? "L" : "M";
      return `${command}${(100 - (100 * (endMs - at_ms)) / spanMs).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}h0`;
    });
    return svg("path", { class: tone, d: points.join("") });
  });
  const legend = series.map(([name, tone]) =>
    h(
      "span",
      { class: `legend ${tone}` },
      `${name.replace("_per_second", "")} `,
      h("b", {}, last ? number(last[name]) : "–"),
    ),
  );
  return section(
    title,
    h("div", { class: "row" }, legend),
    h(
      "div",
      { class: "chart" },
      h(
        "div",
        { class: "axis y" },
        [top, top / 2, 0].map((value) => h("span", {}, number(value))),
      ),
      svg(
        "svg",
        { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": title },
        svg("path", { class: "grid", d: "M0 0H100M0 50H100" }),
        lines.reverse(),
      ),
      h("span", {}),
      h("div", { class: "axis x" }, clockTimes(endMs, spanMs)),
    ),
  );
}

/**
 * @param {number} endMs
 * @param {number} spanMs
 * @returns {HTMLElement[]} The start, the middle and the end of the axis, in the browser's time zone.
 */
function clockTimes(endMs, spanMs) {
  const weekday = spanMs >= DAY_MS ? "short" : undefined;
  const clock = new Intl.DateTimeFormat("en", { weekday, hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  const [start, middle, end] = [1, 0.5, 0].map((back) => clock.format(endMs - back * spanMs));
  return [start, middle, `${end} ${zone(endMs)}`].map((text) => h("span", {}, text));
}
