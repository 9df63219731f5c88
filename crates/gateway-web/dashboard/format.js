// Numbers, sizes, times and headers as text, and back.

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
 * @param {string} text As `duration` writes it.
 * @returns {number} Milliseconds.
 */
export function parseDuration(text) {
  let ms = 0;
  const rest = text.replace(/(\d+(?:\.\d+)?)\s*(ms|[dhms])/g, (_, amount, unit) => {
    ms += amount * Object.fromEntries(TIME_UNITS)[unit];
    return "";
  });
  if (!/^\s*0?\s*$/.test(rest)) throw new Error(`"${text}" is not a duration; write it like 500ms, 30s, 5m or 1h 30m`);
  return Math.round(ms);
}

/**
 * @param {string} text
 * @returns {number}
 */
export function parseCount(text) {
  if (!/^\s*(\d*|\d{1,3}(,\d{3})+)\s*$/.test(text)) throw new Error(`"${text}" is not a whole number`);
  return Number(text.replaceAll(",", ""));
}

/**
 * @param {string} text Bytes, or a size as `bytes` writes it.
 * @returns {number}
 */
export function parseSize(text) {
  const [, amount, prefix, isBinary] = text.match(/^\s*(\d+(?:\.\d+)?)\s*(?:([KMGT])(i)?)?B\s*$/i) ?? [];
  if (!amount && /[a-z]/i.test(text)) throw new Error(`"${text}" is not a size; write it like 500MiB or 10GiB`);
  if (!amount) return parseCount(text);
  return Math.round(Number(amount) * (isBinary ? 1024 : 1000) ** " KMGT".indexOf(prefix?.toUpperCase() ?? " "));
}

/**
 * @param {string} text An age, or a time as `time` writes it. Without a zone it is in the browser's.
 * @returns {number} Milliseconds since the Unix epoch, at least 1.
 */
export function parseTime(text) {
  if (/^(\s*[\d.]+\s*(ms|[dhms]))+\s*$/.test(text)) return Math.max(now() - parseDuration(text), 1);
  const form = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:[\d:.]+))?\s*(Z|UTC)?(?:([+-])(\d\d?):?(\d\d)?)?$/;
  const [, day, clock = "00:00", utc, sign, hours, minutes = "00"] = text.trim().match(form) ?? [];
  const ms = day
    ? Date.parse(`${day}T${clock}${sign ? `${sign}${hours.padStart(2, "0")}:${minutes}` : utc ? "Z" : ""}`)
    : NaN;
  if (Number.isNaN(ms)) throw new Error(`"${text}" is not an age or a time; write it like 2h or 2026-12-24 18:00`);
  return Math.max(ms, 1);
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

/**
 * @param {string} text One `name=value` on each line.
 * @returns {Record<string, string>}
 */
export function parsePairs(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  return Object.fromEntries(
    lines.map((line) => {
      const at = line.indexOf("=");
      if (at < 1) throw new Error(`"${line}" is not of the form name=value`);
      return [line.slice(0, at).trim(), line.slice(at + 1).trim()];
    }),
  );
}
