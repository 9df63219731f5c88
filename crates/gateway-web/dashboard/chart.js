// Line charts of the samples that this page has taken. The broker keeps no time series.

import { h, svg } from "./dom.js";
import { duration, number } from "./format.js";
import { section } from "./widgets.js";

/**
 * @typedef {{ atMs: number, values: Record<string, number> }} Sample
 * @typedef {import("./types.js").Counts} Counts
 */

const WINDOW_MIN_MS = 30_000;
const WINDOW_MAX_MS = 600_000;
/** Samples that are further apart are not joined by a line. */
const GAP_MS = 30_000;
/** A rate over a shorter time is mostly noise. */
const SAMPLE_EVERY_MS = 900;
const HISTORIES_MAX = 20;

/** @type {Map<string, Sample[]>} Least recently used first. */
const histories = new Map();

/**
 * Records the counts, and draws the depth by state and the rates.
 * @param {string} subject Identifies the cluster or the queue.
 * @param {Counts} counts
 * @returns {HTMLElement}
 */
export function charts(subject, counts) {
  const samples = record(subject, counts);
  const rates = samples.slice(1).map(({ atMs, values }, index) => {
    const before = samples[index];
    // A total falls when a queue is deleted.
    const perSecond = Object.entries(values).map(([name, value]) => [
      name,
      (Math.max(0, value - before.values[name]) * 1000) / (atMs - before.atMs),
    ]);
    return { atMs, values: Object.fromEntries(perSecond) };
  });
  const depths = [...samples, { atMs: Date.now(), values: counts }];
  return h(
    "div",
    { class: "columns" },
    chart("Messages per second", rates, { published: "info", acked: "good", redelivered: "warning" }),
    chart("Messages by state", depths, { ready: "ready", delayed: "delayed", leased: "leased", dead: "dead" }),
  );
}

/**
 * @param {string} subject
 * @param {Counts} values
 * @returns {Sample[]}
 */
function record(subject, values) {
  const atMs = Date.now();
  const samples = (histories.get(subject) ?? []).filter((sample) => atMs - sample.atMs < WINDOW_MAX_MS);
  if (atMs - (samples.at(-1)?.atMs ?? 0) >= SAMPLE_EVERY_MS) samples.push({ atMs, values });
  histories.delete(subject);
  histories.set(subject, samples);
  if (histories.size > HISTORIES_MAX) histories.delete([...histories.keys()][0]);
  return samples;
}

/**
 * @param {string} title
 * @param {Sample[]} samples
 * @param {Record<string, string>} tones By the name of the series.
 * @returns {HTMLElement}
 */
function chart(title, samples, tones) {
  const [series, last] = [Object.entries(tones), samples.at(-1)];
  const endMs = last?.atMs ?? 0;
  const spanMs = Math.ceil((endMs - (samples[0]?.atMs ?? 0)) / WINDOW_MIN_MS) * WINDOW_MIN_MS || WINDOW_MIN_MS;
  const peak = Math.max(2, ...samples.flatMap(({ values }) => series.map(([name]) => values[name])));
  const step = 10 ** Math.floor(Math.log10(peak));
  const top = Math.ceil(peak / step) * step;
  const lines = series.map(([name, tone]) => {
    const points = samples.map(({ atMs, values }, index) => {
      const command = index && atMs - samples[index - 1].atMs < GAP_MS ? "L" : "M";
      return `${command}${(100 - (100 * (endMs - atMs)) / spanMs).toFixed(2)} ${(100 - (100 * values[name]) / top).toFixed(2)}h0`;
    });
    return svg("path", { class: tone, d: points.join("") });
  });
  const legend = series.map(([name, tone]) =>
    h("span", { class: `legend ${tone}` }, `${name} `, h("b", {}, last ? number(last.values[name]) : "–")),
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
      h("div", { class: "axis" }, h("span", {}, `${duration(spanMs)} ago`), h("span", {}, "now")),
    ),
  );
}
