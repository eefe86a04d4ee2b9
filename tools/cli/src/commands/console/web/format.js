// Formats numbers, sizes and times.
/** @import { Integer } from "./types.js" */

/** @param {Integer | null | undefined} value */
export const count = (value) => value?.toLocaleString("en") ?? "–";

/** @param {number} value */
export const rounded = (value) =>
  value.toLocaleString("en", value < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });

/** @param {Integer} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Number(bytes) || 1) / 10));
  return `${rounded(Number(bytes) / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1) return `${rounded(ms * 1000)} µs`;
  if (ms < 1000) return `${rounded(ms)} ms`;
  if (ms < 120e3) return `${rounded(ms / 1000)} s`;
  if (ms < 7200e3) return `${Math.floor(ms / 60e3)} min`;
  return ms < 172800e3 ? `${Math.floor(ms / 3600e3)} h` : `${count(Math.floor(ms / 86400e3))} days`;
}

/** Turns a message of the CLI into a sentence. @param {string} text */
export const sentence = (text) => text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1));
