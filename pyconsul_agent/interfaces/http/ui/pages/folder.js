/** A folder of keys: how much is in it, and what one can do with all of it. */

import { ask, keyUrl, remove } from "../core/api.js";
import { Page } from "../core/page.js";
import { go, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { may } from "../model/rights.js";
import { count, number } from "../model/words.js";
import { confirmed } from "../parts/dialog.js";
import { attempt } from "../parts/notice.js";
import { sessionLines } from "../parts/sessions.js";
import { crumbs } from "./crumbs.js";

/** Deleting more than this asks for the folder's name. */
const CARELESS_MAX = 5;

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} folder
 * @returns {import("./keys.js").Panel}
 */
export function folderPanel(page, folder) {
  if (!folder) return locksPanel(page);
  /** @type {string[] | null} */
  let keys = null;
  void namesIn(folder).then((found) => ((keys = found), page.redraw()));
  return {
    stop() {},
    view: () => [
      crumbs(folder),
      h("h2", null, folder.split("/").at(-2), "/"),
      h("p", { class: "soft" }, keys ? count(keys.length, "key") + " in this folder and below." : "Counting …"),
      h(
        "div",
        { class: "actions" },
        may("key", folder) && h("a", { class: "button", href: toKey(folder, "create") }, "New key in it"),
        may("key", folder, "write-prefix") &&
          h("button", { type: "button", class: "danger", onclick: () => void forget(folder) }, "Delete the folder"),
      ),
    ],
  };
}

/**
 * Nothing is chosen: then the room tells who holds locks.
 * @param {import("../core/page.js").Page} page
 * @returns {import("./keys.js").Panel}
 */
function locksPanel(page) {
  const own = new Page(page.route, page.redraw);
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

/** @param {string} folder @returns {Promise<string[]>} */
async function namesIn(folder) {
  return (await ask(`${keyUrl(folder)}?keys`).catch(() => ({ data: [] }))).data ?? [];
}

/** @param {string} folder */
async function forget(folder) {
  const keys = await namesIn(folder);
  const isSure = await confirmed({
    title: `Delete ${folder} with ${count(keys.length, "key")}?`,
    text: [
      h(
        "ul",
        { class: "sample" },
        keys.slice(0, 5).map((key) => h("li", null, h("code", null, key))),
        keys.length > 5 && h("li", null, `and ${number(keys.length - 5)} more`),
      ),
      h("p", null, "This cannot be taken back."),
    ],
    action: `Delete ${count(keys.length, "key")}`,
    typed: keys.length > CARELESS_MAX ? folder : "",
  });
  if (isSure && (await attempt(() => remove(`${keyUrl(folder)}?recurse`), `${folder} is deleted`)))
    go(toKey(folder.replace(/[^/]*\/$/, "")));
}
