/** Converts between a field's value and the text in its input. A value that is shown and read back stays the same. */

import { withEndingsOf } from "./value.js";

/**
 * @typedef {"text" | "number" | "words" | "texts" | "pairs" | "lines" | "service"} Kind `words`: a list that spaces or
 *   commas separate; `texts`: a list that only commas separate; `pairs`: an object of texts, typed as `a=b`, or `a` for
 *   `a=a`; `lines`: one text of several lines
 */

/** An item of a list. One that contains a separator is written in double quotes, with each of its own doubled. */
const WORD = /"((?:[^"]|"")*)"(?=[\s,]|$)|[^\s,]+/g;
const TEXT = /"((?:[^"]|"")*)"(?=\s*(?:,|$))|[^\s,](?:[^,]*[^\s,])?/g;

/** @param {string | undefined} kind */
export function isList(kind) {
  return kind === "words" || kind === "texts" || kind === "pairs";
}

/** @param {string | undefined} kind @param {string} text @param {unknown} previous */
export function parsed(kind, text, previous) {
  if (kind === "lines") return withEndingsOf(String(previous), text);
  if (kind === "number") return text === "" ? undefined : Number(text);
  if (!isList(kind)) return text;
  const items = itemsOf(kind, text);
  if (kind !== "pairs") return items;
  return Object.fromEntries(items.map((item) => /^(.*)=(.*)$/.exec(item)?.slice(1) ?? [item, item]));
}

/** The reverse of `parsed`. @param {string | undefined} kind @param {any} value */
export function typed(kind, value) {
  if (!isList(kind)) return String(value ?? "");
  /** @type {string[]} */
  const items =
    kind === "pairs" ? Object.entries(value ?? {}).map((pair) => pair.join("=")) : (value ?? []).map(String);
  const isPlain = (/** @type {string} */ item) => !item.startsWith('"') && itemsOf(kind, item)[0] === item;
  return items.map((item) => (isPlain(item) ? item : `"${item.replaceAll('"', '""')}"`)).join(", ");
}

/** @param {string | undefined} kind @param {string} text */
function itemsOf(kind, text) {
  return [...text.matchAll(kind === "texts" ? TEXT : WORD)].map(
    ([all, quoted]) => quoted?.replaceAll('""', '"') ?? all,
  );
}
