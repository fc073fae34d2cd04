/** One auth method, or a new one, with the rules that say what a login grants. */

import { put, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { readCurrent } from "../model/current.js";
import { pageDraft } from "../model/draft.js";
import { AUTH_METHOD_FIELDS, BINDING_RULE_FIELDS, NEW_METHOD_FIELDS } from "../model/forms.js";
import { may } from "../model/rights.js";
import { confirmed } from "../parts/dialog.js";
import { documentForm } from "../parts/document.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { whenEditable } from "../parts/states.js";

/** @typedef {import("../model/draft.js").Draft} Draft */

/**
 * @typedef {{ ID: string, Description: string, AuthMethod: string, Selector: string, BindType: string,
 *   BindName: string, BindVars?: object, CreateIndex: number, ModifyIndex: number }} BindingRule
 */

const METHODS = "/v1/acl/auth-methods";
const RULES = "/v1/acl/binding-rules";
const START = { Name: "", Type: "jwt", MaxTokenTTL: "1h", Config: {} };
const UP = () => ({ href: to("acls", "auth-methods"), label: "Auth methods" });

/** @type {import("../core/page.js").PageMaker} */
export function authMethodPage(page) {
  const name = page.route.rest[1];
  return name === "create" ? newMethod(page) : knownMethod(page, name);
}

/** The fields depend on the type, which may be half written. @param {Draft} draft */
function fieldsOf(draft) {
  return AUTH_METHOD_FIELDS[draft.value.Type] ?? AUTH_METHOD_FIELDS.other;
}

/** @param {import("../core/page.js").Page} page */
function newMethod(page) {
  page.title = "New auth method";
  const draft = pageDraft(
    "new-auth-method",
    {
      noun: "auth method",
      start: START,
      read: (method) => readCurrent(url`/v1/acl/auth-method/${method.Name}`),
      async send(method) {
        await put("/v1/acl/auth-method", method);
        refresh(METHODS);
        go(to("acls", "auth-methods", method.Name));
      },
    },
    page.redraw,
  );
  return () => [
    pageHead({ up: UP(), title: "New auth method" }),
    documentForm({
      label: "Auth method",
      draft,
      fields: [...NEW_METHOD_FIELDS, ...fieldsOf(draft)],
      action: "Create the auth method",
    }),
  ];
}

/** @param {import("../core/page.js").Page} page @param {string} name */
function knownMethod(page, name) {
  page.title = name;
  const path = url`/v1/acl/auth-method/${name}`;
  const source = page.watch(path, { every: 10_000, isUncached: true });
  const rules = page.watch(`${RULES}?authmethod=${encodeURIComponent(name)}`, { every: 10_000, isUncached: true });
  const draft = pageDraft(
    `auth-method/${name}`,
    { noun: "auth method", read: () => readCurrent(path), send: (method) => put(path, method) },
    page.redraw,
  );
  /** The open rules by ID, and the new one by "". @type {Map<string, Draft>} */
  const opened = new Map();
  const leave = async () => {
    const isSure = await confirmed({
      title: `Delete the auth method ${name}?`,
      text: h("p", null, "Its binding rules and all tokens that it issued are deleted too."),
      action: "Delete the auth method",
      typed: name,
    });
    if (isSure && (await attempt(() => remove(path), `${name} was deleted`))) {
      for (const deleted of [draft, ...opened.values()]) deleted.discard();
      refresh(METHODS);
      go(to("acls", "auth-methods"));
    }
  };
  return () =>
    whenEditable(draft, source, { up: UP(), title: name }, (method) => {
      return [
        pageHead({ up: UP(), title: name, about: `Login via ${method.Type}. ${method.Description ?? ""}` }),
        documentForm({
          label: `Auth method ${name}`,
          draft,
          fields: fieldsOf(draft),
          action: "Save",
          isReadOnly: !may("acl"),
          others: h("button", { type: "button", class: "danger", onclick: () => void leave() }, "Delete"),
        }),
        rulesView(name, rules, opened, page.redraw),
      ];
    });
}

/**
 * @param {string} method
 * @param {import("../core/live.js").Live} rules
 * @param {Map<string, Draft>} opened
 * @param {() => void} redraw
 */
function rulesView(method, rules, opened, redraw) {
  /** @type {BindingRule[]} */
  const all = [...(rules.data ?? [])];
  for (const [id, draft] of opened) {
    if (draft.isNew) continue;
    const stored = all.find((rule) => rule.ID === id);
    draft.follow(rules.data && (stored ?? null));
    if (!stored && draft.isEdited) all.push(draft.shown);
  }
  const close = (/** @type {string} */ id) => {
    opened.delete(id);
    redraw();
  };
  const toggle = (/** @type {string} */ id) => {
    if (opened.has(id)) return close(id);
    const editor = ruleEditor(method, id, () => close(id));
    opened.set(id, pageDraft(`binding-rule/${method}/${id}`, editor, redraw));
    rules.refresh();
    redraw();
  };
  const form = (/** @type {string} */ id) => {
    const draft = opened.get(id);
    return draft?.shown && ruleForm(id, draft, () => close(id));
  };
  return h(
    "section",
    { class: "below", key: "rules", "aria-labelledby": "rules" },
    h("h2", { id: "rules" }, "Binding rules"),
    h("p", { class: "soft" }, "A login gets the permissions of every matching rule. Without a match, it is refused."),
    h(
      "ul",
      { class: "lines" },
      all.map(({ ID, ...rule }) =>
        h(
          "li",
          { key: ID },
          h(
            "button",
            {
              type: "button",
              class: "plain",
              "aria-expanded": opened.has(ID) ? "true" : "false",
              onclick: () => toggle(ID),
            },
            `${rule.BindType} ${rule.BindName}`,
          ),
          h("span", { class: "soft" }, rule.Selector ? `if ${rule.Selector}` : "for every login"),
          form(ID),
        ),
      ),
    ),
    opened.has("")
      ? form("")
      : may("acl") && h("button", { type: "button", onclick: () => toggle("") }, "New binding rule"),
  );
}

/**
 * @param {string} method @param {string} id empty for a new rule @param {() => void} close
 * @returns {import("../model/draft.js").Editor}
 */
function ruleEditor(method, id, close) {
  const noun = "binding rule";
  const path = id ? url`/v1/acl/binding-rule/${id}` : "/v1/acl/binding-rule";
  const send = async (/** @type {BindingRule} */ rule) => {
    await put(path, rule);
    refresh(RULES);
    close();
  };
  if (id) return { noun, send, read: () => readCurrent(path) };
  // The servers accept a rule twice, as after a lost response. Deleting one would then leave the grant.
  const read = async (/** @type {BindingRule} */ rule) => {
    /** @type {BindingRule[] | null} */
    const all = await readCurrent(`${RULES}?authmethod=${encodeURIComponent(method)}`);
    refresh(RULES);
    return all?.find((other) => grantOf(other) === grantOf(rule));
  };
  return { noun, send, read, start: { AuthMethod: method, BindType: "service", BindName: "" } };
}

/** What a rule grants, and to whom. @param {BindingRule} rule */
function grantOf({ Selector = "", BindType, BindName, BindVars }) {
  return JSON.stringify([Selector, BindType, BindName, Object.values(BindVars ?? {})]);
}

/** @param {string} id @param {Draft} draft @param {() => void} close */
function ruleForm(id, draft, close) {
  const discard = () => {
    draft.discard();
    close();
  };
  const leave = async () => {
    const { BindType, BindName } = draft.shown;
    const isSure = await confirmed({
      title: `Delete the binding rule for the ${BindType} ${BindName}?`,
      text: h("p", null, "New logins no longer get these permissions. Existing tokens keep them."),
      action: "Delete it",
    });
    if (isSure && (await attempt(() => remove(url`/v1/acl/binding-rule/${id}`), "The binding rule was deleted"))) {
      refresh(RULES);
      discard();
    }
  };
  return documentForm({
    label: "Binding rule",
    draft,
    fields: BINDING_RULE_FIELDS,
    action: id ? "Save the rule" : "Create the rule",
    isReadOnly: !may("acl"),
    others: id
      ? h("button", { type: "button", class: "danger", onclick: () => void leave() }, "Delete the rule")
      : h("button", { type: "button", onclick: discard }, "Cancel"),
  });
}
