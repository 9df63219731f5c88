// Numbers, sizes and times as text.

import { now } from "./api.js";

/** @type {[string, number][]} */
const TIME_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["m", 60_000],
  ["s", 1_000],
  ["ms", 1],
];
const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/**
 * @param {number} value
 * @returns {string}
 */
export function number(value) {
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
}

/**
 * @param {number} value A count that may lack a partition, or include an earlier read of it.
 * @param {import("./types.js").Partial | undefined} partial
 * @param {(value: number) => string} [format]
 * @returns {string}
 */
export function marked(value, partial, format = number) {
  if (!partial) return format(value);
  if (partial.age_ms !== null) return `≈ ${format(value)}`;
  return value ? `≥ ${format(value)}` : "?";
}

/**
 * @param {number} value Per second. It leaves out the partitions that do not answer.
 * @param {import("./types.js").Partial | undefined} partial
 * @returns {string}
 */
export function rate(value, partial) {
  return marked(value, partial && { age_ms: null });
}

/**
 * @param {number} value
 * @param {string} noun In the singular.
 * @returns {string}
 */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/**
 * @param {number} value
 * @returns {string}
 */
export function bytes(value) {
  const unit = Math.min(Math.floor(Math.log2(value || 1) / 10), SIZE_UNITS.length - 1);
  return `${number(value / 1024 ** unit)} ${SIZE_UNITS[unit]}`;
}

/**
 * @param {number} value
 * @returns {string} In the largest unit that needs no rounding.
 */
export function exactBytes(value) {
  const unit = value && SIZE_UNITS.filter((_, at) => value % 1024 ** at === 0).length - 1;
  return `${value / 1024 ** unit} ${SIZE_UNITS[unit]}`;
}

/**
 * @param {number | null} [value] Absent if it is unknown.
 * @returns {string}
 */
export function bytesPerSecond(value) {
  return typeof value === "number" ? `${bytes(value)}/s` : "?";
}

/**
 * @param {number} ms
 * @param {number} [unitsMax]
 * @returns {string} Such as `1h 30m`.
 */
export function duration(ms, unitsMax = TIME_UNITS.length) {
  const parts = TIME_UNITS.map(([unit, size], index) => {
    const amount = Math.floor((index ? ms % TIME_UNITS[index - 1][1] : ms) / size);
    return amount > 0 && `${amount}${unit}`;
  });
  return parts.filter(Boolean).slice(0, unitsMax).join(" ") || "0s";
}

/**
 * @param {number | null} sinceMs
 * @returns {string} The time since then.
 */
export function age(sinceMs) {
  return sinceMs ? duration(Math.floor((now() - sinceMs) / 1000) * 1000, 2) : "–";
}

/**
 * @param {number} ms
 * @param {number} [east] Minutes east of UTC. The default is the browser's offset at that time.
 * @returns {string} It names the offset.
 */
export function time(ms, east = -new Date(ms).getTimezoneOffset()) {
  const local = new Date(ms + east * 60_000);
  return local
    .toISOString()
    .replace("T", " ")
    .replace("Z", ` ${zone(ms, east)}`);
}

/**
 * @param {number} ms
 * @param {number} [east] As for `time`.
 * @returns {string} Such as `UTC+5:30`.
 */
export function zone(ms, east = -new Date(ms).getTimezoneOffset()) {
  const [hours, minutes] = [Math.floor(Math.abs(east) / 60), Math.abs(east) % 60];
  return east ? `UTC${east > 0 ? "+" : "-"}${hours}${minutes ? `:${minutes}` : ""}` : "UTC";
}

/**
 * @param {string} text
 * @param {number} length
 * @returns {string}
 */
export function shortened(text, length) {
  return text.length > length ? `${text.slice(0, length - 1)}…` : text;
}
