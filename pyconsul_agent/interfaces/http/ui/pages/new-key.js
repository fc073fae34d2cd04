/** A new key. It is stored only if there is none of that name, so nothing is overwritten by a slip. */

import { put } from "../core/api.js";
import { go, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { isJson, jsonProblem } from "../model/value.js";
import { confirmed } from "../parts/dialog.js";
import { expiryField, writeUrl } from "../parts/expiry.js";
import { notice } from "../parts/notice.js";
import { Refusal } from "../core/api.js";
import { crumbs } from "./crumbs.js";

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} folder
 * @returns {import("./keys.js").Panel}
 */
export function newKeyPanel(page, folder) {
  const state = { key: folder, text: "", expireAfter: "", problem: "" };
  const create = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const key = state.key.replace(/^\/+/, "");
    const problem = isJson(key, state.text) && state.text ? jsonProblem(state.text) : null;
    const question = {
      title: `Store ${key} as is?`,
      text: h("p", { class: "problem" }, problem),
      action: "Store invalid JSON",
    };
    if (problem && !(await confirmed(question))) return;
    try {
      if (await put(writeUrl(key, "cas=0", state.expireAfter), state.text)) {
        notice(`${key} was stored`);
        return go(key.endsWith("/") ? toKey(key) : toKey(key, "/edit"));
      }
      state.problem = `Key ${key} already exists.`;
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      state.problem = error.message;
    }
    page.redraw();
  };
  return {
    stop() {},
    view: () => {
      const hint = isJson(state.key, state.text) && state.text ? jsonProblem(state.text) : null;
      return [
        crumbs(`${folder}new`),
        h("h2", null, "New key"),
        h(
          "form",
          { class: "form", onsubmit: create },
          h(
            "label",
            { class: "field" },
            h("span", null, "Name"),
            h("input", {
              value: folder,
              required: true,
              autofocus: true,
              autocomplete: "off",
              spellcheck: "false",
              oninput: (/** @type {any} */ event) => Object.assign(state, { key: event.target.value, problem: "" }),
            }),
            h("small", null, "A slash creates a folder."),
          ),
          h(
            "label",
            { class: "field" },
            h("span", null, "Value"),
            h("textarea", {
              rows: 12,
              spellcheck: "false",
              oninput: (/** @type {any} */ event) => ((state.text = event.target.value), page.redraw()),
            }),
          ),
          expiryField("", (text) => Object.assign(state, { expireAfter: text, problem: "" })),
          hint && h("p", { class: "soft", role: "status" }, hint),
          state.problem && h("p", { class: "problem", role: "alert" }, state.problem),
          h(
            "div",
            { class: "actions" },
            h("button", { type: "submit", class: "primary" }, "Store the key"),
            h("a", { class: "button", href: toKey(folder) }, "Cancel"),
          ),
        ),
      ];
    },
  };
}
