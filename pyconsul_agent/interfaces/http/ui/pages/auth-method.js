/** One auth method, or a new one, with the rules that say what a login grants. */

import { put, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { AUTH_METHOD_FIELDS, BINDING_RULE_FIELDS } from "../model/forms.js";
import { may } from "../model/rights.js";
import { confirmed } from "../parts/dialog.js";
import { documentForm, draftOf } from "../parts/document.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { whenFound } from "../parts/states.js";

/**
 * @typedef {import("../parts/document.js").Draft} Draft
 * @typedef {{ ID: string, Description: string, AuthMethod: string, Selector: string, BindType: string,
 *   BindName: string, CreateIndex: number, ModifyIndex: number }} BindingRule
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
  try {
    return AUTH_METHOD_FIELDS[JSON.parse(draft.text).Type] ?? AUTH_METHOD_FIELDS.other;
  } catch {
    return AUTH_METHOD_FIELDS.other;
  }
}

/** @param {import("../core/page.js").Page} page */
function newMethod(page) {
  page.title = "New auth method";
  const draft = { ...draftOf(START), isChanged: true };
  return () => [
    pageHead({ up: UP(), title: "New auth method" }),
    documentForm({
      label: "Auth method",
      draft,
      fields: [{ path: "Name", label: "Name", required: true }, ...fieldsOf(draft)],
      redraw: page.redraw,
      action: "Create the auth method",
      save: async (method) => {
        await put("/v1/acl/auth-method", method);
        refresh(METHODS);
        go(to("acls", "auth-methods", method.Name));
      },
    }),
  ];
}

/** @param {import("../core/page.js").Page} page @param {string} name */
function knownMethod(page, name) {
  page.title = name;
  const source = page.watch(url`/v1/acl/auth-method/${name}`, { every: 10_000 });
  const rules = page.watch(`${RULES}?authmethod=${encodeURIComponent(name)}`, { every: 10_000 });
  let index = 0;
  let draft = draftOf({});
  /** By ID, and the new one by "". @type {Map<string, { draft: Draft, index: number }>} */
  const opened = new Map();
  const leave = async () => {
    const isSure = await confirmed({
      title: `Delete the auth method ${name}?`,
      text: h("p", null, "Its binding rules and all tokens that it issued are deleted too."),
      action: "Delete the auth method",
      typed: name,
    });
    if (isSure && (await attempt(() => remove(url`/v1/acl/auth-method/${name}`), `${name} was deleted`))) {
      refresh(METHODS);
      go(to("acls", "auth-methods"));
    }
  };
  return () =>
    whenFound(source, { up: UP(), title: name }, () => {
      const { CreateIndex, ModifyIndex, ...method } = source.data;
      if (!draft.isChanged && index !== ModifyIndex) {
        index = ModifyIndex;
        draft = { ...draftOf(method), isRaw: draft.isRaw };
      }
      return [
        pageHead({ up: UP(), title: name, about: method.Description || `Login via ${method.Type}` }),
        documentForm({
          label: `Auth method ${name}`,
          draft,
          fields: fieldsOf(draft),
          redraw: page.redraw,
          action: "Save",
          isReadOnly: !may("acl"),
          save: (changed) => put(url`/v1/acl/auth-method/${name}`, changed),
          others: h("button", { type: "button", class: "danger", onclick: () => void leave() }, "Delete"),
        }),
        rulesView(name, rules.data ?? [], opened, page.redraw),
      ];
    });
}

/**
 * @param {string} method
 * @param {BindingRule[]} all
 * @param {Map<string, { draft: Draft, index: number }>} opened
 * @param {() => void} redraw
 */
function rulesView(method, all, opened, redraw) {
  const open = (/** @type {string} */ id, /** @type {object} */ rule, /** @type {number} */ index) => {
    if (!opened.delete(id)) opened.set(id, { draft: draftOf(rule), index });
    redraw();
  };
  const form = (/** @type {string} */ id) => {
    const known = opened.get(id);
    return known && ruleForm(id, known.draft, () => (opened.delete(id), redraw()), redraw);
  };
  return h(
    "section",
    { class: "below", key: "rules", "aria-labelledby": "rules" },
    h("h2", { id: "rules" }, "Binding rules"),
    h("p", { class: "soft" }, "A login gets the permissions of every matching rule. Without a match, it is refused."),
    h(
      "ul",
      { class: "lines" },
      all.map(({ ID, CreateIndex, ModifyIndex, ...rule }) =>
        h(
          "li",
          { key: ID },
          h(
            "button",
            {
              type: "button",
              class: "plain",
              "aria-expanded": opened.has(ID) ? "true" : "false",
              onclick: () => open(ID, rule, ModifyIndex),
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
      : may("acl") &&
          h(
            "button",
            { type: "button", onclick: () => open("", { AuthMethod: method, BindType: "service", BindName: "" }, 0) },
            "New binding rule",
          ),
  );
}

/** @param {string} id @param {Draft} draft @param {() => void} close @param {() => void} redraw */
function ruleForm(id, draft, close, redraw) {
  const leave = async () => {
    if (await attempt(() => remove(url`/v1/acl/binding-rule/${id}`), "The binding rule was deleted")) {
      refresh(RULES);
      close();
    }
  };
  return documentForm({
    label: "Binding rule",
    draft,
    fields: BINDING_RULE_FIELDS,
    redraw,
    action: id ? "Save the rule" : "Create the rule",
    isReadOnly: !may("acl"),
    save: async (rule) => {
      await put(id ? url`/v1/acl/binding-rule/${id}` : "/v1/acl/binding-rule", rule);
      refresh(RULES);
      close();
    },
    others: id
      ? h("button", { type: "button", class: "danger", onclick: () => void leave() }, "Delete the rule")
      : h("button", { type: "button", onclick: close }, "Cancel"),
  });
}
