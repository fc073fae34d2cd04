/** One policy, or a new one: its rules, and who has it. */

import { url } from "../core/api.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { accessForm, textField } from "../parts/access-form.js";
import { pageHead } from "../parts/page-head.js";
import { whenFound } from "../parts/states.js";

/**
 * @typedef {import("../model/types.js").Policy} Policy
 * @typedef {import("../model/types.js").Token} Token
 */

/** How the IDs of built-in policies begin. */
const BUILT_IN = "00000000-0000-0000-0000-0000000000";
const START = 'service_prefix "" {\n  policy = "read"\n}\nnode_prefix "" {\n  policy = "read"\n}\n';

/** @type {import("../core/page.js").PageMaker} */
export function policyPage(page) {
  const id = page.route.rest[1] === "create" ? "" : page.route.rest[1];
  page.title = id ? "Policy" : "New policy";
  const source = id ? page.watch(url`/v1/acl/policy/${id}?warnings`, { every: 10_000 }) : null;
  const tokens = id ? page.watch(`/v1/acl/tokens?policy=${encodeURIComponent(id)}`, { every: 10_000 }) : null;
  const state = { problem: "" };
  /** @type {Partial<Policy> | null} */
  let draft = id ? null : { Name: "", Description: "", Rules: START };
  const set = (/** @type {Partial<Policy>} */ change) => (
    Object.assign(/** @type {object} */ (draft), change),
    page.redraw()
  );

  const form = () => {
    if (!draft) {
      const { ID, Name, Description, Rules, Datacenters } = source?.data;
      draft = { ID, Name, Description, Rules, Datacenters };
    }
    const thing = draft;
    const isFixed = id.startsWith(BUILT_IN);
    return accessForm({
      kind: "policy",
      id,
      name: thing.Name ?? "",
      thing,
      page,
      state,
      isFixed,
      fields: [
        textField("Name", thing.Name ?? "", (Name) => set({ Name }), {
          required: true,
          pattern: "[A-Za-z0-9_\\-]{1,128}",
          title: "Letters, digits, - and _",
          autofocus: !id,
        }),
        textField("Description", thing.Description ?? "", (Description) => set({ Description })),
        h(
          "label",
          { class: "field" },
          h("span", null, "Rules"),
          h("textarea", {
            value: thing.Rules ?? "",
            rows: 14,
            spellcheck: "false",
            readonly: isFixed,
            oninput: (/** @type {any} */ event) => set({ Rules: event.target.value }),
          }),
          h(
            "small",
            null,
            isFixed
              ? "Built in: these rules cannot change."
              : "Kinds: key, service, node, agent, session, event, query, each also with _prefix; acl, operator, keyring. Levels: read, write, deny.",
          ),
        ),
        (source?.data.Warnings ?? []).map((/** @type {string} */ warning) =>
          h("p", { class: "problem", role: "status" }, `Warning: ${warning}`),
        ),
      ],
    });
  };
  const up = { href: to("acls", "policies"), label: "Policies" };
  return () =>
    source
      ? whenFound(source, { up, title: "Policy" }, () => [
          pageHead({ up, title: source.data.Name, about: source.data.Description }),
          h(
            "div",
            { class: "with-side", key: "body" },
            form(),
            h(
              "aside",
              null,
              h(
                "section",
                null,
                h("h2", null, "Tokens using it"),
                tokens?.data?.length
                  ? h(
                      "ul",
                      { class: "lines" },
                      tokens.data.map((/** @type {Token} */ token) =>
                        h(
                          "li",
                          { key: token.AccessorID },
                          h(
                            "a",
                            { href: to("acls", "tokens", token.AccessorID) },
                            token.Description || token.AccessorID.slice(0, 8),
                          ),
                        ),
                      ),
                    )
                  : h("p", { class: "soft" }, "None directly."),
              ),
            ),
          ),
        ])
      : [pageHead({ up, title: "New policy" }), form()];
}
