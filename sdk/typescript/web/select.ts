/**
 * Chooses the modules in `install` that a program refers to, and warns about what would differ from Node.js.
 *
 * `lockstep machine build` runs this module in Node.js. It is not part of the component.
 */

import { type DateData, DEFAULT_LOCALE } from "./dates.ts";
import { recordLocale } from "./patterns.ts";
import { type Database, packZones } from "./zones.ts";

/** A token of the bundled program, without the SDK. */
export interface Token {
  /** Is `name`, `string`, or the punctuation itself. */
  kind: string;
  text: string;
  file: string;
  line: number;
}

export interface Selection {
  imports: string[];
  /** Becomes the module `lockstep-data`. */
  data?: DateData;
  warnings: string[];
}

const LOCALES_MAX = 16;
const LOCALE_STRINGS = ["toLocaleString", "toLocaleDateString", "toLocaleTimeString"];

/** `load` returns one of the packages that the build has installed. */
export function select(tokens: Token[], load: (name: string) => { tz: Database }): Selection {
  const isName = ({ kind }: Token, n: number) =>
    kind === "name" || (tokens[n - 1]?.kind === "[" && tokens[n + 1]?.kind === "]");
  const names = new Set(tokens.filter(isName).map(({ text }) => text));
  const uses = (...wanted: string[]) => wanted.some((name) => names.has(name));
  // This function of FormatJS shows that the program brings its own `Intl.DateTimeFormat`.
  const lacksZones = !uses("__addTZData");
  const needs = {
    clone: uses("structuredClone"),
    digests: uses("crypto") && uses("subtle"),
    intl: lacksZones && uses("Intl") && uses("DateTimeFormat"),
    "locale-strings": lacksZones && uses(...LOCALE_STRINGS) && uses("timeZone"),
    random: uses("crypto") && !uses("subtle"),
    url: uses("URLSearchParams") || usesGlobal(tokens, "URL"),
  };
  const imports = Object.entries(needs).flatMap(([name, isNeeded]) => (isNeeded ? [`install/${name}.ts`] : []));
  const warnings = findDifferences(tokens);
  if (!needs.intl && !needs["locale-strings"]) return { imports, warnings };

  const data: DateData = { zones: packZones(load("moment-timezone").tz), locales: {} };
  const tags = findLocales(tokens);
  for (const tag of tags.splice(0, LOCALES_MAX)) {
    const locale = recordLocale(tag, uses("timeZoneName", "timeStyle"));
    if (locale) data.locales[tag.toLowerCase()] = locale;
    else warnings.push(`dates cannot use the locale ${tag}, which has another calendar or other digits`);
  }
  if (tags.length > 0) warnings.push(`dates can use ${LOCALES_MAX} locales, which leaves out ${tags.join(", ")}`);
  return { imports, data, warnings };
}

/** Tells a global from the program's own constants and properties of that name. */
function usesGlobal(tokens: Token[], name: string): boolean {
  const before = (n: number) => `${tokens[n - 2]?.text} ${tokens[n - 1]?.text}`;
  const all = tokens.flatMap(({ text }, n) => (text === name ? [n] : []));
  if (all.some((n) => /(global|self|window|root)\w* (\??\.|\[)$/i.test(before(n)))) return true;
  const variables = all.filter((n) => tokens[n]?.kind === "name" && !before(n).endsWith("."));
  // The bundler gives a variable another name if the program also uses the global.
  if (variables.some((n) => tokens[n + 1]?.kind === "=")) return false;
  return variables.some((n) => tokens[n + 1]?.kind !== ":");
}

/** Finds the tags in the project's own files. Many words are also languages, so a tag without a region needs a hint. */
function findLocales(tokens: Token[]): string[] {
  const tags = tokens.filter(({ kind, text, file }, n) => {
    if (kind !== "string" || !/^[a-z]{2,3}(-[A-Z][a-z]{3})?(-([A-Z]{2}|\d{3}))?$/.test(text) || packageOf(file))
      return false;
    const hasHint = tokens.slice(Math.max(n - 3, 0), n).some((token) => /locale|DateTimeFormat/i.test(token.text));
    return (hasHint || text.includes("-")) && Intl.DateTimeFormat.supportedLocalesOf(text).length > 0;
  });
  return [...new Set([DEFAULT_LOCALE, ...tags.map(({ text }) => text)])];
}

/** Returns one warning for each difference, with the project's lines and the packages that have it. */
function findDifferences(tokens: Token[]): string[] {
  const places = new Map<string, Set<string>>();
  tokens.forEach(({ kind, file, line }, n) => {
    const text = kind === "name" && tokens[n - 1]?.kind.endsWith(".") && differenceOfProperty(tokens, n);
    if (text) places.set(text, (places.get(text) ?? new Set<string>()).add(packageOf(file) ?? `${file}:${line}`));
  });
  return Array.from(places, ([text, where]) => `in a state machine, ${text} (${[...where].join(", ")})`);
}

function differenceOfProperty(tokens: Token[], index: number): string | undefined {
  const [owner, name = ""] = [tokens[index - 2]?.text, tokens[index]?.text];
  if (owner === "Intl" && name !== "DateTimeFormat") return `Intl.${name} does not exist`;
  if (owner === "subtle" && name !== "digest") return `crypto.subtle.${name} fails`;
  if (name === "localeCompare") return "localeCompare ignores the locale and compares code points";
  if (/^toLocale(Lower|Upper)Case$/.test(name) && argumentsAt(tokens, index + 1).length > 0)
    return `${name} ignores the locale`;
  if (LOCALE_STRINGS.includes(name) && !argumentsAt(tokens, index + 1).includes("timeZone")) {
    return `the built-in ${name} has a fixed format, except for a Date with the option timeZone`;
  }
  return undefined;
}

/** Returns the tokens inside the parentheses that open at an index. */
function argumentsAt(tokens: Token[], start: number): string[] {
  let end = start;
  for (let depth = 0; end < tokens.length; end++) {
    depth += Number(tokens[end]?.kind === "(") - Number(tokens[end]?.kind === ")");
    if (depth <= 0) break;
  }
  return tokens.slice(start + 1, end).map(({ text }) => text);
}

function packageOf(file: string): string | undefined {
  return /.*node_modules\/((@[^/]+\/)?[^/]+)/.exec(file)?.[1];
}
