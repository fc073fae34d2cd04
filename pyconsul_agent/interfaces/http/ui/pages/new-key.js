/** A new key. It is stored only if there is none of that name, so nothing is overwritten by a slip. */

import { put, Refusal } from "../core/api.js";
import { go, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { pageDraft } from "../model/draft.js";
import { isJson, jsonProblem } from "../model/value.js";
import { confirmed } from "../parts/dialog.js";
import { draftForm, draftStatus, formEvents, saveDraft } from "../parts/draft.js";
import { expiryField, writeUrl } from "../parts/expiry.js";
import { crumbs } from "./crumbs.js";

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} folder
 * @returns {import("./keys.js").Panel}
 */
export function newKeyPanel(page, folder) {
  const draft = pageDraft(
    `new-key/${folder}`,
    {
      noun: "key",
      start: { key: folder, text: "", expireAfter: "" },
      exists: ({ key }) => `Key ${key} already exists.`,
      send({ key, text, expireAfter }) {
        if (key.endsWith("/") && text)
          throw new Refusal(
            "refused",
            "A name that ends with a slash is a folder. Add the key's name, or remove the value.",
          );
        return put(writeUrl(key, "cas=0", expireAfter), text);
      },
    },
    page.redraw,
  );
  const create = async () => {
    const { key, text } = draft.value;
    const problem = isJson(key, text) && text ? jsonProblem(text) : null;
    const question = {
      title: `Store ${key} as is?`,
      text: h("p", { class: "problem" }, problem),
      action: "Store invalid JSON",
    };
    if (problem && !(await confirmed(question))) return;
    if (await saveDraft(draft, `${key} was stored`)) go(key.endsWith("/") ? toKey(key) : toKey(key, "/edit"));
  };
  return {
    stop() {},
    view: () => {
      const { key, text } = draft.value;
      const hint = isJson(key, text) && text ? jsonProblem(text) : null;
      return [
        crumbs(`${folder}new`),
        h("h2", null, "New key"),
        draftForm(
          draft,
          formEvents(draft, create),
          h(
            "label",
            { class: "field" },
            h("span", null, "Name"),
            h("input", {
              value: key,
              required: true,
              autofocus: true,
              autocomplete: "off",
              spellcheck: "false",
              oninput: (/** @type {any} */ event) => draft.set({ key: event.target.value.replace(/^\/+/, "") }),
            }),
            h("small", null, "A slash creates a folder."),
          ),
          h(
            "label",
            { class: "field" },
            h("span", null, "Value"),
            h("textarea", {
              value: text,
              rows: 12,
              spellcheck: "false",
              oninput: (/** @type {any} */ event) => draft.set({ text: event.target.value }),
            }),
          ),
          expiryField(draft.value.expireAfter, (expireAfter) => draft.set({ expireAfter })),
          hint && h("p", { class: "soft", role: "status" }, hint),
          draftStatus(draft),
          h(
            "div",
            { class: "actions", key: "actions" },
            h("button", { type: "submit", class: "primary" }, "Store the key"),
            h("a", { class: "button", href: toKey(folder), onclick: () => draft.discard() }, "Cancel"),
          ),
        ),
      ];
    },
  };
}
