/**
 * One key: seen, changed and deleted. Every write names the index that the writer saw, so two people cannot overwrite
 * each other without noticing; and what one has typed stays until it is stored or thrown away.
 */

import { keyUrl, put, Refusal, remove, url } from "../core/api.js";
import { Page } from "../core/page.js";
import { go, to, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { may } from "../model/rights.js";
import { decode, hexDump, indented, isJson, jsonProblem, readable } from "../model/value.js";
import { bytes, number } from "../model/words.js";
import { copy } from "../parts/copy.js";
import { confirmed } from "../parts/dialog.js";
import { diffView } from "../parts/diff.js";
import { expiryField, expiryView, watchExpiry, writeUrl } from "../parts/expiry.js";
import { icon } from "../parts/icon.js";
import { notice } from "../parts/notice.js";
import { endSession } from "../parts/sessions.js";
import { empty, whenThere } from "../parts/states.js";
import { crumbs } from "./crumbs.js";
import { UNLESS_KEPT, watchVersions } from "./versions.js";

/**
 * @typedef {import("../model/types.js").Entry} Entry
 * @typedef {import("../model/types.js").Session} Session
 * @typedef {{ text: string, index: number, expireAfter?: string }} Draft `index` of the value that it began with;
 *   `expireAfter` only if it was edited
 */

/** Unsaved text by key. @type {Map<string, Draft>} */
export const drafts = new Map();

/**
 * Decoded once: a value may be large, and the page is drawn at every letter.
 * @type {WeakMap<Entry, import("../model/value.js").Value>}
 */
const values = new WeakMap();

addEventListener("beforeunload", (event) => {
  if (drafts.size) event.preventDefault();
});

/** @param {import("../core/page.js").Page} page @param {string} key @returns {import("./keys.js").Panel} */
export function entryPanel(page, key) {
  const own = new Page(page.route, page.redraw);
  const source = own.watch(keyUrl(key));
  const versions = watchVersions(own, key, source);
  const expiry = watchExpiry(own, key);
  /** @type {{ id: string, holder: import("../core/live.js").Live } | null} */
  let lock = null;
  const holderOf = (/** @type {string} */ id) => {
    if (lock?.id !== id) lock = { id, holder: own.watch(url`/v1/session/info/${id}`, { every: 5000 }) };
    return /** @type {Session | undefined} */ (lock.holder.data?.[0]);
  };
  return {
    stop: () => own.stop(),
    view: () => [
      crumbs(key),
      source.error?.trouble === "missing"
        ? empty(
            "There is no such key",
            "It was deleted, or never existed.",
            may("key", key) &&
              h("a", { class: "button", href: toKey(key.slice(0, key.lastIndexOf("/") + 1), "create") }, "New key"),
          )
        : whenThere(source, () => {
            /** @type {Entry} */
            const entry = source.data[0];
            return [
              h("h2", null, key.slice(key.lastIndexOf("/") + 1)),
              entry.Session && lockView(holderOf(entry.Session), entry.Session),
              expiryView(expiry.data?.[0]),
              valueView(entry, page, versions.isKept(), expiry.data?.[0]?.ExpireAfter ?? ""),
            ];
          }),
      source.data !== undefined && versions.view(),
    ],
  };
}

/** @param {Session | undefined} session @param {string} id */
function lockView(session, id) {
  return h(
    "p",
    { class: "lock", key: "lock" },
    icon("lock"),
    h(
      "span",
      null,
      "Locked by ",
      h("b", null, session?.Name || id.slice(0, 8)),
      session && [" on ", h("a", { href: to("nodes", session.Node, "lock-sessions") }, session.Node)],
    ),
    session &&
      may("session", session.Node) &&
      h("button", { type: "button", class: "plain", onclick: () => void endSession(session) }, "End the session"),
  );
}

/**
 * @param {Entry} entry
 * @param {import("../core/page.js").Page} page
 * @param {boolean} isKept by the journal
 * @param {string} storedExpiry the key's `ExpireAfter`; empty if it is permanent
 */
function valueView(entry, page, isKept, storedExpiry) {
  const value = valueOf(entry);
  const mayWrite = may("key", entry.Key);
  const facts = h(
    "p",
    { class: "soft", key: "facts" },
    [
      bytes(value.bytes.length),
      `changed at index ${number(entry.ModifyIndex)}`,
      entry.Flags ? `flags ${entry.Flags}` : "",
      entry.LockIndex ? `locked ${entry.LockIndex === 1 ? "once" : `${entry.LockIndex} times`}` : "",
    ]
      .filter(Boolean)
      .join(" · "),
  );
  if (value.text === null) {
    return h(
      "div",
      { class: "form", key: "binary" },
      h(
        "p",
        null,
        `This value ${readable(value) === null ? "is binary" : "has carriage returns (CRLF)"}, so it is read-only here.`,
      ),
      h("pre", { class: "dump", tabindex: "0" }, hexDump(value.bytes)),
      facts,
      mayWrite &&
        h(
          "div",
          { class: "actions" },
          h("button", { type: "button", class: "danger", onclick: () => void forget(entry, isKept) }, "Delete"),
        ),
    );
  }
  const draft = drafts.get(entry.Key);
  const text = draft?.text ?? value.text;
  const problem = problemOf(entry, text);
  const isConflict = draft !== undefined && draft.index !== entry.ModifyIndex;
  const write = (/** @type {string} */ changed, expireAfter = draft?.expireAfter) => {
    if (changed === value.text && (expireAfter ?? storedExpiry) === storedExpiry) drafts.delete(entry.Key);
    else drafts.set(entry.Key, { text: changed, index: draft?.index ?? entry.ModifyIndex, expireAfter });
    page.redraw();
  };
  return h(
    "form",
    {
      class: "form",
      key: "text",
      onsubmit: (/** @type {Event} */ event) => (event.preventDefault(), void save(entry, page, storedExpiry)),
      onkeydown: saveByKey,
    },
    isConflict && conflictView(entry, value.text, page),
    h(
      "label",
      { class: "field" },
      h("span", { class: "unseen" }, `Value of ${entry.Key}`),
      h("textarea", {
        value: text,
        readonly: !mayWrite,
        spellcheck: "false",
        rows: Math.min(28, Math.max(6, text.split("\n").length + 1)),
        "aria-invalid": problem ? "true" : null,
        "aria-describedby": "problem",
        oninput: (/** @type {any} */ event) => write(event.target.value),
      }),
    ),
    h(
      "p",
      { id: "problem", class: problem ? "problem" : "soft", role: "status" },
      problem || (isJson(entry.Key, text) ? "Valid JSON" : ""),
    ),
    mayWrite && expiryField(draft?.expireAfter ?? storedExpiry, (changed) => write(text, changed)),
    h(
      "div",
      { class: "actions" },
      mayWrite && h("button", { type: "submit", class: "primary", disabled: !draft || isConflict }, "Save"),
      draft &&
        h(
          "button",
          { type: "button", key: "discard", onclick: () => write(/** @type {string} */ (value.text), storedExpiry) },
          "Discard my changes",
        ),
      mayWrite &&
        !problem &&
        isJson(entry.Key, text) &&
        h("button", { type: "button", key: "format", onclick: () => write(indented(text)) }, "Tidy up"),
      h("button", { type: "button", key: "copy", onclick: () => void copy(text) }, "Copy"),
      mayWrite &&
        h(
          "button",
          { type: "button", key: "delete", class: "danger", onclick: () => void forget(entry, isKept) },
          "Delete",
        ),
    ),
    facts,
  );
}

/** @param {Entry} entry @param {string} theirs @param {import("../core/page.js").Page} page */
function conflictView(entry, theirs, page) {
  const settle = (/** @type {() => void} */ how) => () => (how(), page.redraw());
  return h(
    "div",
    { class: "conflict", role: "alert", key: "conflict" },
    h("p", null, h("b", null, "This key was changed while you were editing."), " From their value to yours:"),
    diffView(theirs, drafts.get(entry.Key)?.text ?? ""),
    h(
      "div",
      { class: "actions" },
      h("button", { type: "button", onclick: settle(() => drafts.delete(entry.Key)) }, "Take theirs"),
      h(
        "button",
        {
          type: "button",
          onclick: settle(() =>
            drafts.set(entry.Key, { text: "", ...drafts.get(entry.Key), index: entry.ModifyIndex }),
          ),
        },
        "Keep my version",
      ),
    ),
  );
}

/** What is wrong with a new text for a key that holds JSON. @param {Entry} entry @param {string} text */
function problemOf(entry, text) {
  return isJson(entry.Key, valueOf(entry).text || text) ? jsonProblem(text) : null;
}

/** @param {Entry} entry */
function valueOf(entry) {
  const value = values.get(entry) ?? decode(entry.Value);
  values.set(entry, value);
  return value;
}

/** @param {KeyboardEvent & { currentTarget: HTMLFormElement }} event */
function saveByKey(event) {
  if (event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
  event.preventDefault();
  event.currentTarget.requestSubmit();
}

/**
 * Shows what will change, and asks.
 * @param {Entry} entry
 * @param {import("../core/page.js").Page} page
 * @param {string} storedExpiry
 */
async function save(entry, page, storedExpiry) {
  const draft = drafts.get(entry.Key);
  if (!draft || draft.index !== entry.ModifyIndex) return;
  const problem = problemOf(entry, draft.text);
  const expireAfter = (draft.expireAfter ?? storedExpiry).trim();
  const isSure = await confirmed({
    title: `Store this change to ${entry.Key}?`,
    text: [
      problem && h("p", { class: "problem" }, problem),
      expireAfter && h("p", null, `The key will expire after ${expireAfter}, counted from now.`),
      !expireAfter && storedExpiry && h("p", null, "The key will become permanent."),
      draft.text !== valueOf(entry).text && diffView(valueOf(entry).text ?? "", draft.text),
    ],
    action: problem ? "Store invalid JSON" : "Store the change",
    isReview: !problem,
  });
  if (!isSure) return;
  try {
    const isStored = await put(writeUrl(entry.Key, `cas=${draft.index}&flags=${entry.Flags}`, expireAfter), draft.text);
    if (isStored) {
      drafts.delete(entry.Key);
      notice(`${entry.Key} was stored`);
    }
    // Not stored: the blocking query brings the other value in a moment, and with it the question.
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    notice(error.message, { isBad: true });
  }
  page.redraw();
}

/** @param {Entry} entry @param {boolean} isKept */
async function forget(entry, isKept) {
  const isSure = await confirmed({
    title: `Delete ${entry.Key}?`,
    text: h(
      "p",
      null,
      entry.Session
        ? "A session holds a lock on it. A waiting client may take the lock at once."
        : isKept
          ? "Its value stays in its history for as long as the journal keeps it."
          : UNLESS_KEPT,
    ),
    action: "Delete the key",
  });
  if (!isSure) return;
  try {
    const isGone = await remove(`${keyUrl(entry.Key)}?cas=${entry.ModifyIndex}`);
    notice(isGone ? `${entry.Key} was deleted` : "It was just changed by another client, so it was not deleted.", {
      isBad: !isGone,
    });
    if (isGone) go(toKey(entry.Key.slice(0, entry.Key.lastIndexOf("/") + 1)));
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    notice(error.message, { isBad: true });
  }
}
