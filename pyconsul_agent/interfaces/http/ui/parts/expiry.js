/** Keys that expire: the form field, the note that says when, and the addresses. */

import { keyUrl, url } from "../core/api.js";
import { h } from "../core/view.js";
import { readCurrent } from "../model/current.js";
import { duration } from "../model/words.js";
import { timeView } from "./since.js";

/** @typedef {{ Key: string, ExpireAfter: string, Remaining: string, ExpiresAt: string }} Expiry */

const POLL_MS = 3000;
/** @type {Record<string, number>} */
const UNIT_SECONDS = { h: 3600, m: 60, s: 1, ms: 0.001 };

/** @param {string} key */
function expiryUrl(key) {
  return keyUrl(key).replace("/v1/kv/", "/v1/kv-expiry/");
}

/** It polls, because a renewal changes no index. @param {import("../core/page.js").Page} page @param {string} key */
export function watchExpiry(page, key) {
  return page.watch(expiryUrl(key), { every: POLL_MS, isUncached: true });
}

/** Reads a key's `ExpireAfter` before a write; empty if it is permanent. @param {string} key @returns {Promise<string>} */
export async function readExpiry(key) {
  const rows = await readCurrent(expiryUrl(key), { absences: ["missing", "absent"] });
  return rows?.[0]?.ExpireAfter ?? "";
}

/** @param {string} key @param {string} query @param {string} expireAfter empty for a permanent key */
export function writeUrl(key, query, expireAfter) {
  if (!expireAfter.trim()) return `${keyUrl(key)}?${query}`;
  return `${expiryUrl(key)}?${query}${url`&expire-after=${expireAfter.trim()}`}`;
}

/** @param {string} value @param {(text: string) => void} onInput */
export function expiryField(value, onInput) {
  return h(
    "label",
    { class: "field", key: "expire-after" },
    h("span", null, "Expire after"),
    h("input", {
      value,
      autocomplete: "off",
      spellcheck: "false",
      oninput: (/** @type {any} */ event) => onInput(event.target.value),
    }),
    h("small", null, "A duration such as 30s or 12h. Leave it empty for a permanent key."),
  );
}

/** It uses the remaining time, which is right even if a clock is wrong. @param {Expiry | undefined} expiry */
export function expiryView(expiry) {
  if (!expiry) return null;
  const parts = [...expiry.Remaining.matchAll(/([\d.]+)(ms|h|m|s)/g)];
  const seconds = parts.reduce((sum, [, amount, unit]) => sum + Number(amount) * UNIT_SECONDS[unit], 0);
  return h("p", { key: "expiry" }, `Expires in ${duration(seconds)}, at `, timeView(Date.now() + seconds * 1000));
}
