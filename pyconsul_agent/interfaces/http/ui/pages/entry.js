/**
 * One key: seen, changed and deleted. Every write names the index that the writer saw, so two people cannot overwrite
 * each other without noticing; and what one has typed stays until it is stored or thrown away.
 */

import { keyUrl, put, Refusal, remove, url } from "../core/api.js";
import { memo, Page } from "../core/page.js";
import { go, to, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { isEqual } from "../model/content.js";
import { readCurrent } from "../model/current.js";
import { keptDraft, pageDraft } from "../model/draft.js";
import { may } from "../model/rights.js";
import { decode, hasMixedEndings, hexDump, indented, isJson, jsonProblem, withEndingsOf } from "../model/value.js";
import { bytes, number } from "../model/words.js";
import { copy } from "../parts/copy.js";
import { confirmed } from "../parts/dialog.js";
import { diffView } from "../parts/diff.js";
import { draftForm, draftStatus, reportConflict, saveDraft } from "../parts/draft.js";
import { expiryField, expiryView, readExpiry, watchExpiry, writeUrl } from "../parts/expiry.js";
import { icon } from "../parts/icon.js";
import { notice } from "../parts/notice.js";
import { endSession } from "../parts/sessions.js";
import { empty, loading, whenThere } from "../parts/states.js";
import { crumbs } from "./crumbs.js";
import { UNLESS_KEPT, watchVersions } from "./versions.js";

/** @typedef {import("../model/draft.js").Draft} Draft */

/**
 * @typedef {import("../model/types.js").Entry} Entry
 * @typedef {import("../model/types.js").Session} Session
 * @typedef {{ entry: Entry, ExpireAfter: string }} Stored `ExpireAfter` is empty for a permanent key
 */

/**
 * Decoded once: a value may be large, and the page is drawn at every letter.
 * @type {WeakMap<Entry, import("../model/value.js").Value>}
 */
const values = new WeakMap();

/** @param {string} key @returns {import("../model/draft.js").Editor} */
function keyEditor(key) {
  return {
    noun: "key",
    content(/** @type {Stored} */ { entry, ExpireAfter }) {
      const { text } = valueOf(entry);
      const Binary = text === null ? entry.Value : undefined;
      return { Value: text, Binary, Flags: entry.Flags, Session: entry.Session, ExpireAfter };
    },
    async read() {
      const entries = await readCurrent(keyUrl(key));
      return entries && { entry: entries[0], ExpireAfter: await readExpiry(key) };
    },
    send: ({ Value, Flags, ExpireAfter }, { entry }) =>
      put(writeUrl(key, `cas=${entry.ModifyIndex}&flags=${Flags}`, ExpireAfter), Value),
  };
}

/** @param {import("../core/page.js").Page} page @param {string} key @returns {import("./keys.js").Panel} */
export function entryPanel(page, key) {
  const own = new Page(page.route, page.redraw);
  const source = own.watch(keyUrl(key), { isUncached: true });
  const versions = watchVersions(own, key, source);
  const expiry = watchExpiry(own, key);
  own.onStop(source.listen(() => expiry.hurry()));
  const draft = pageDraft(`key/${key}`, keyEditor(key), page.redraw);
  const storedOf = memo((entries, ExpireAfter) => entries && { entry: entries[0], ExpireAfter });
  /** @type {{ id: string, holder: import("../core/live.js").Live } | null} */
  let lock = null;
  const holderOf = (/** @type {string} */ id) => {
    if (lock?.id !== id) lock = { id, holder: own.watch(url`/v1/session/info/${id}`, { every: 5000 }) };
    return /** @type {Session | undefined} */ (lock.holder.data?.[0]);
  };
  const body = () => {
    if (!expiry.isLoading) draft.follow(storedOf(source.data, expiry.data?.[0]?.ExpireAfter ?? ""));
    if (!draft.shown) return source.data === null ? missingView(key) : whenThere(source, loading);
    /** @type {Stored} */
    const { entry } = draft.shown;
    return [
      h("h2", null, key.slice(key.lastIndexOf("/") + 1)),
      entry.Session && lockView(holderOf(entry.Session), entry.Session),
      expiryView(expiry.data?.[0]),
      valueView(entry, draft, versions.isKept()),
    ];
  };
  return {
    stop: () => own.stop(),
    view: () => [crumbs(key), body(), source.data !== undefined && versions.view()],
  };
}

/** @param {string} key */
function missingView(key) {
  return empty(
    "There is no such key",
    "It was deleted, or never existed.",
    may("key", key) &&
      h("a", { class: "button", href: toKey(key.slice(0, key.lastIndexOf("/") + 1), "create") }, "New key"),
  );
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
 * @param {Draft} draft
 * @param {boolean} isKept by the journal
 */
function valueView(entry, draft, isKept) {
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
  /** @type {{ Value: string | null, ExpireAfter: string }} */
  const { Value: text, ExpireAfter } = draft.value;
  const discard =
    draft.isEdited &&
    !draft.hasConflict &&
    h("button", { type: "button", key: "discard", onclick: () => draft.discard() }, "Discard my changes");
  if (text === null || hasMixedEndings(text)) {
    return h(
      "div",
      { class: "form", key: "binary" },
      h("p", null, `This value ${text === null ? "is binary" : "has mixed line endings"}, so it is read-only here.`),
      h("pre", { class: "dump", tabindex: "0" }, text ?? hexDump(value.bytes)),
      facts,
      mayWrite &&
        h(
          "div",
          { class: "actions" },
          discard,
          h("button", { type: "button", class: "danger", onclick: () => void forget(entry, isKept) }, "Delete"),
        ),
    );
  }
  const problem = problemOf(entry, text);
  const change = (/** @type {object} */ fields) => {
    draft.set(fields);
    if (isEqual(draft.value, draft.base) && !draft.hasConflict) draft.discard();
  };
  const write = (/** @type {string} */ typed) => change({ Value: withEndingsOf(draft.base.Value ?? "", typed) });
  return draftForm(
    draft,
    {
      key: "text",
      onsubmit: (/** @type {Event} */ event) => (event.preventDefault(), void save(entry, draft)),
      onkeydown: saveByKey,
    },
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
    mayWrite && expiryField(ExpireAfter, (typed) => change({ ExpireAfter: typed })),
    draftStatus(draft),
    h(
      "div",
      { class: "actions", key: "actions" },
      mayWrite &&
        h(
          "button",
          { type: "submit", class: "primary", disabled: !draft.isEdited },
          draft.isGone ? "Create it again" : "Save",
        ),
      discard,
      mayWrite &&
        !problem &&
        isJson(entry.Key, text) &&
        h("button", { type: "button", key: "format", onclick: () => write(indented(text)) }, "Tidy up"),
      h("button", { type: "button", key: "copy", onclick: () => void copy(text) }, "Copy"),
      mayWrite &&
        !draft.isGone &&
        h(
          "button",
          { type: "button", key: "delete", class: "danger", onclick: () => void forget(entry, isKept) },
          "Delete",
        ),
    ),
    facts,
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

/** @param {Entry} entry @param {Draft} draft */
async function save(entry, draft) {
  if (!draft.isEdited) return;
  if (draft.isGone) return recreate(entry.Key, draft);
  if (draft.hasConflict) return reportConflict();
  if (await confirmChange(entry, draft)) await saveDraft(draft, `${entry.Key} was stored`);
}

/** Stores the edit of a key that was deleted meanwhile, unless the key is back. @param {string} key @param {Draft} draft */
async function recreate(key, draft) {
  const { Value, Flags, ExpireAfter } = draft.value;
  if (!(await put(writeUrl(key, `cas=0&flags=${Flags}`, ExpireAfter), Value))) return reportConflict();
  draft.discard();
  notice(`${key} was stored`);
}

/** Shows what will change, and asks. @param {Entry} entry @param {Draft} draft */
function confirmChange(entry, { base, value }) {
  const problem = problemOf(entry, value.Value);
  const expireAfter = value.ExpireAfter.trim();
  return confirmed({
    title: `Store this change to ${entry.Key}?`,
    text: [
      problem && h("p", { class: "problem" }, problem),
      expireAfter && h("p", null, `The key will expire after ${expireAfter}, counted from now.`),
      !expireAfter && base.ExpireAfter && h("p", null, "The key will become permanent."),
      value.Value !== base.Value && diffView(base.Value ?? "", value.Value),
    ],
    action: problem ? "Store invalid JSON" : "Store the change",
    isReview: !problem,
  });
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
    if (!isGone) return;
    keptDraft(`key/${entry.Key}`)?.discard();
    go(toKey(entry.Key.slice(0, entry.Key.lastIndexOf("/") + 1)));
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    notice(error.message, { isBad: true });
  }
}
