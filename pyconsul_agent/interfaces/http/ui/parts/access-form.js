/** The frame that tokens, policies and roles are edited in. */

import { Refusal, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { forget, hiddenFromDNS, read, store } from "../model/access.js";
import { pageDraft } from "../model/draft.js";
import { may } from "../model/rights.js";
import { confirmed } from "./dialog.js";
import { draftForm, draftStatus, formEvents } from "./draft.js";
import { attempt, notice } from "./notice.js";

/** @typedef {import("../model/draft.js").Draft} Draft */

/** @typedef {import("../model/access.js").Kind} Kind */

const PLURAL = { token: "tokens", policy: "policies", role: "roles" };

/**
 * Returns the ID in the page's address, the query for that object, and its draft. A new object has only a draft.
 * @param {import("../core/page.js").Page} page
 * @param {Kind} kind
 * @param {object} start the content of a new one
 */
export function accessEditor(page, kind, start, query = "") {
  const id = page.route.rest[1] === "create" ? "" : page.route.rest[1];
  const source = id ? page.watch(url`/v1/acl/${kind}/${id}` + query, { every: 10_000, isUncached: true }) : null;
  /** @type {import("../model/draft.js").Editor} */
  const editor = {
    noun: kind,
    async send(value) {
      if (id) await confirmEffectOnDNS(kind, id, value);
      const stored = await (kind === "token" && !id ? createToken(value) : store(kind, id, value));
      refresh(`/v1/acl/${PLURAL[kind]}`);
      if (!id) go(to("acls", PLURAL[kind], stored.AccessorID ?? stored.ID));
    },
  };
  if (id) editor.read = (value) => read(kind, id, value.Local);
  else editor.start = start;
  return { id, source, draft: pageDraft(`${kind}/${id}`, editor, page.redraw) };
}

/**
 * Asks before an edit or deletion hides everything from DNS, and throws if the person does not agree.
 * @param {Kind} kind @param {string} id @param {object} [value]
 */
async function confirmEffectOnDNS(kind, id, value) {
  const hidden = await hiddenFromDNS(kind, id, value);
  if (!hidden) return;
  const seen = value && (await read(kind, id));
  const isSure = await confirmed({
    title: `Hide every ${hidden} from DNS?`,
    text: h(
      "p",
      null,
      `After this change, the DNS token may read no registered ${hidden}. `,
      `Lookups of ${hidden === "node" ? "nodes and services" : "services"} will fail until you change that again.`,
    ),
    action: `Hide every ${hidden}`,
  });
  if (!isSure) throw new Refusal("refused", `Nothing was changed, because it would hide every ${hidden} from DNS.`);
  // These writes have no check-and-set, and the question may have been open for a long time.
  if (seen && (await read(kind, id))?.ModifyIndex !== seen.ModifyIndex)
    throw new Refusal("refused", "It was just changed by another client, so it was not saved.");
}

/**
 * Creates a token once. If a response is lost, the token may exist although the request failed. The page has chosen its
 * accessor ID, so the servers refuse a second attempt, and the first one's token is found.
 * @param {import("../model/types.js").Token} token
 */
async function createToken(token) {
  try {
    return await store("token", "", token);
  } catch (error) {
    if (!(error instanceof Refusal) || error.trouble !== "refused") throw error;
    const existing = await read("token", token.AccessorID, token.Local);
    if (!existing) throw error;
    notice("An earlier attempt had already created this token. It lacks any changes that you made since.");
    return existing;
  }
}

/**
 * @param {{ kind: Kind, id: string, name: string, draft: Draft, fields: import("../core/view.js").Child,
 *   isFixed?: boolean }} options `isFixed`: it cannot be deleted
 */
export function accessForm({ kind, id, name, draft, fields, isFixed }) {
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
    const remove = () => confirmEffectOnDNS(kind, id).then(() => forget(kind, id));
    if (isSure && (await attempt(remove, `The ${kind} was deleted`))) {
      draft.discard();
      refresh(`/v1/acl/${PLURAL[kind]}`);
      go(to("acls", PLURAL[kind]));
    }
  };
  return draftForm(
    draft,
    { key: "form", ...formEvents(draft) },
    h("fieldset", { class: "form", disabled: !may("acl") }, fields),
    draftStatus(draft),
    may("acl") &&
      h(
        "div",
        { class: "actions", key: "actions" },
        h("button", { type: "submit", class: "primary", disabled: draft.isGone }, id ? "Save" : `Create the ${kind}`),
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
