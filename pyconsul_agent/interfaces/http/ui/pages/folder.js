/** A folder of keys: how much is in it, what happened in it, and what one can do with all of it. */

import { ask, keyUrl, remove } from "../core/api.js";
import { refresh } from "../core/live.js";
import { Page } from "../core/page.js";
import { go, toHistory, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { readCurrent, requireUnchanged } from "../model/current.js";
import { CHANGES, changesPath, rowsOf, watchChanges } from "../model/journal.js";
import { may } from "../model/rights.js";
import { count, number } from "../model/words.js";
import { commitsView, reachWords } from "../parts/commits.js";
import { confirmed } from "../parts/dialog.js";
import { attempt } from "../parts/notice.js";
import { sessionLines } from "../parts/sessions.js";
import { crumbs } from "./crumbs.js";
import { UNLESS_KEPT } from "./versions.js";

/** @typedef {import("../core/live.js").Live} Live */

/** Deleting more than this asks for the folder's name. */
const CARELESS_MAX = 5;
const FOLDERS_SHOWN = 20;
const ROWS_MAX = 1000;
const COMMITS_MAX = 10;

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} folder
 * @param {Live} root the top of the tree, which has news whenever any key has
 * @returns {import("./keys.js").Panel}
 */
export function folderPanel(page, folder, root) {
  const own = new Page(page.route, page.redraw);
  if (!folder) return locksPanel(own);
  const past = watchChanges(own, changesPath({ kind: "kv", prefix: folder, newest: true, limit: ROWS_MAX }), root);
  const names = own.watch(`${keyUrl(folder)}?keys`, { every: 60_000 });
  own.onStop(past.listen(() => names.hurry()));
  return {
    stop: () => own.stop(),
    view: () => [
      crumbs(folder),
      h("h2", null, folder.split("/").at(-2), "/"),
      h(
        "p",
        { class: "soft" },
        names.data === undefined
          ? (names.error?.message ?? "Counting …")
          : `${count(names.data?.length ?? 0, "key")} in this folder and below.`,
      ),
      h(
        "div",
        { class: "actions" },
        may("key", folder) && h("a", { class: "button", href: toKey(folder, "create") }, "New key here"),
        names.data?.length > 0 &&
          may("key", folder, "write-prefix") &&
          h(
            "button",
            { type: "button", class: "danger", onclick: () => void forget(folder, past) },
            "Delete the folder",
          ),
      ),
      pastView(folder, past),
    ],
  };
}

/** @param {string} folder @param {Live} past */
function pastView(folder, past) {
  const { all = [], isCut = false } = rowsOf(past) ?? {};
  const link = (/** @type {string} */ words, op = "") =>
    h("a", { href: toHistory({ kind: "kv", about: folder, op }) }, words);
  return h(
    "section",
    { class: "versions", "aria-labelledby": "past", key: "past" },
    h("h2", { id: "past" }, "Latest changes"),
    commitsView(all, { most: COMMITS_MAX, cut: isCut ? all[0]?.Index : undefined }),
    h(
      "p",
      { class: "soft" },
      all.length ? [link("All changes"), " · ", link("Deleted keys", "delete")] : reachWords(past, true),
    ),
  );
}

/**
 * Nothing is chosen: then the room tells who holds locks.
 * @param {Page} own
 * @returns {import("./keys.js").Panel}
 */
function locksPanel(own) {
  const sessions = own.watch("/v1/session/list", { every: 5000 });
  return {
    stop: () => own.stop(),
    view: () => [
      h(
        "p",
        { class: "soft hint" },
        "Choose a key to see its value. ",
        h("kbd", null, "/"),
        " searches, the arrow keys move and open folders.",
      ),
      h("h2", null, "Lock sessions"),
      sessionLines(sessions, { withNode: true }),
    ],
  };
}

/** @param {string} folder @param {Live} past */
async function forget(folder, past) {
  /** @type {string[]} */
  const keys = (await ask(`${keyUrl(folder)}?keys`)).data;
  const latest = new Map(rowsOf(past)?.all.map((row) => [row.Key, row]));
  const isKept = keys.every((key) => latest.get(key)?.HasValue);
  const inside = [...new Set(keys.flatMap((key) => key.slice(folder.length).match(/^[^/]*\//) ?? []))];
  const isSure = await confirmed({
    title: `Delete ${folder} with ${count(keys.length, "key")}?`,
    text: [
      h(
        "ul",
        { class: "sample" },
        keys.slice(0, 5).map((key) => h("li", null, h("code", null, key))),
        keys.length > 5 && h("li", null, `and ${number(keys.length - 5)} more`),
      ),
      inside.length > 0 &&
        h(
          "p",
          null,
          `This includes ${inside.slice(0, FOLDERS_SHOWN).join(", ")}`,
          inside.length > FOLDERS_SHOWN ? ` and ${number(inside.length - FOLDERS_SHOWN)} more folders.` : ".",
        ),
      h("p", null, isKept ? "This can be undone for as long as the journal keeps their values." : UNLESS_KEPT),
      h("p", null, "Locks and expiring keys cannot be brought back."),
    ],
    action: `Delete ${count(keys.length, "key")}`,
    typed: keys.length > CARELESS_MAX ? folder : "",
  });
  const removeConfirmed = async () => {
    requireUnchanged(keys, await readCurrent(`${keyUrl(folder)}?keys`));
    await remove(`${keyUrl(folder)}?recurse`);
  };
  if (!isSure || !(await attempt(removeConfirmed, `${folder} was deleted`))) return;
  refresh(CHANGES);
  go(toKey(folder.replace(/[^/]*\/$/, "")));
}
