/** The frame that tokens, policies and roles are edited in. */

import { Refusal } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { forget, store } from "../model/access.js";
import { may } from "../model/rights.js";
import { confirmed } from "./dialog.js";
import { attempt, notice } from "./notice.js";

/** @typedef {import("../model/access.js").Kind} Kind */

const PLURAL = { token: "tokens", policy: "policies", role: "roles" };

/**
 * @param {{ kind: Kind, id: string, name: string, thing: any, page: import("../core/page.js").Page,
 *   state: { problem: string }, fields: import("../core/view.js").Child, isFixed?: boolean }} options
 *   `isFixed`: built in, so it cannot be deleted
 */
export function accessForm({ kind, id, name, thing, page, state, fields, isFixed }) {
  const save = async (/** @type {Event} */ event) => {
    event.preventDefault();
    try {
      const stored = await store(kind, id, thing);
      state.problem = "";
      notice("Stored");
      refresh(`/v1/acl/${PLURAL[kind]}`);
      if (kind === "policy") refresh("/v1/acl/policy/");
      if (!id) go(to("acls", PLURAL[kind], stored.AccessorID ?? stored.ID));
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      state.problem = error.message;
    }
    page.redraw();
  };
  const leave = async () => {
    const isSure = await confirmed({
      title: `Delete the ${kind} ${name}?`,
      text: h(
        "p",
        null,
        kind === "token"
          ? "Programs that use it lose access immediately."
          : "Tokens that have it lose these permissions immediately.",
      ),
      action: `Delete the ${kind}`,
    });
    if (isSure && (await attempt(() => forget(kind, id), `The ${kind} was deleted`))) {
      refresh(`/v1/acl/${PLURAL[kind]}`);
      go(to("acls", PLURAL[kind]));
    }
  };
  return h(
    "form",
    { class: "form", key: "form", onsubmit: save },
    h("fieldset", { class: "form", disabled: !may("acl") }, fields),
    state.problem && h("p", { class: "problem", role: "alert" }, state.problem),
    may("acl") &&
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: "primary" }, id ? "Save" : `Create the ${kind}`),
        id && !isFixed && h("button", { type: "button", class: "danger", onclick: () => void leave() }, "Delete"),
      ),
  );
}

/**
 * @param {string} label
 * @param {string} value
 * @param {(value: string) => void} onChange
 * @param {Record<string, unknown>} [more]
 */
export function textField(label, value, onChange, more = {}) {
  return h(
    "label",
    { class: "field" },
    h("span", null, label),
    h("input", {
      value,
      autocomplete: "off",
      oninput: (/** @type {any} */ event) => onChange(event.target.value),
      ...more,
    }),
  );
}
