/** One token, or a new one. */

import { url } from "../core/api.js";
import { to, toHistory } from "../core/route.js";
import { h } from "../core/view.js";
import { grants, links } from "../model/access.js";
import { serviceNames } from "../model/catalog.js";
import { IDENTITY_FIELDS } from "../model/forms.js";
import { accessForm, textField } from "../parts/access-form.js";
import { copyable } from "../parts/copy.js";
import { fieldsView } from "../parts/fields.js";
import { linkPicker } from "../parts/link-picker.js";
import { pageHead } from "../parts/page-head.js";
import { whenFound } from "../parts/states.js";

/**
 * @typedef {import("../model/types.js").Token} Token
 * @typedef {import("../model/types.js").Link} Link
 */

const HIDDEN = "<hidden>";
const ANONYMOUS = "00000000-0000-0000-0000-000000000002";

/** @type {import("../core/page.js").PageMaker} */
export function tokenPage(page) {
  const id = page.route.rest[1] === "create" ? "" : page.route.rest[1];
  page.title = id ? "Token" : "New token";
  const source = id ? page.watch(url`/v1/acl/token/${id}`, { every: 10_000 }) : null;
  const names = serviceNames(page);
  const state = { problem: "" };
  /**
   * What is written back: everything, since the agent replaces.
   * @type {Partial<Token> & { ExpirationTTL?: string } | null}
   */
  let draft = id ? null : { Description: "", Policies: [], Roles: [], Local: false };
  /** @type {{ policies: Link[], roles: Link[] }} */
  const known = { policies: [], roles: [] };
  void Promise.all([links("policies"), links("roles")]).then(
    ([policies, roles]) => (Object.assign(known, { policies, roles }), page.redraw()),
    () => {},
  );
  const set = (/** @type {Partial<Token> & { ExpirationTTL?: string }} */ change) => (
    Object.assign(/** @type {object} */ (draft), change),
    page.redraw()
  );

  const form = () => {
    if (!draft) {
      const {
        Description,
        Policies = [],
        Roles = [],
        Local,
        ServiceIdentities,
        NodeIdentities,
        TemplatedPolicies,
      } = source?.data;
      draft = { Description, Policies, Roles, Local, ServiceIdentities, NodeIdentities, TemplatedPolicies };
    }
    const thing = draft;
    return accessForm({
      kind: "token",
      id,
      name: thing.Description || id.slice(0, 8),
      thing,
      page,
      state,
      isFixed: id === ANONYMOUS,
      fields: [
        textField("Description", thing.Description ?? "", (Description) => set({ Description }), { autofocus: !id }),
        linkPicker("Policies", known.policies, thing.Policies ?? [], (Policies) => set({ Policies })),
        linkPicker("Roles", known.roles, thing.Roles ?? [], (Roles) => set({ Roles })),
        fieldsView(
          IDENTITY_FIELDS,
          thing,
          ({ ServiceIdentities, NodeIdentities }) => set({ ServiceIdentities, NodeIdentities }),
          names(),
        ),
        id
          ? null
          : [
              textField("Expires after", "", (ExpirationTTL) => set({ ExpirationTTL: ExpirationTTL || undefined }), {
                placeholder: "Never; or 1m to 24h",
              }),
              h(
                "label",
                { class: "tick" },
                h("input", {
                  type: "checkbox",
                  onchange: (/** @type {any} */ event) => set({ Local: event.target.checked }),
                }),
                "Only in this datacenter",
              ),
            ],
      ],
    });
  };
  const up = { href: to("acls", "tokens"), label: "Tokens" };
  return () =>
    source
      ? whenFound(source, { up, title: "Token" }, () => {
          /** @type {Token} */
          const token = source.data;
          return [
            pageHead({
              up,
              title: token.Description || "Token without a description",
              about: grants(token) ? `Grants ${grants(token)}.` : "Grants nothing beyond the default.",
              actions: h("a", { class: "button", href: toHistory({ actor: token.AccessorID }) }, "What it wrote"),
            }),
            h(
              "dl",
              { class: "facts secrets", key: "facts" },
              h("dt", null, "Accessor ID"),
              h("dd", null, copyable(token.AccessorID, "the accessor ID")),
              token.SecretID !== HIDDEN && [h("dt", null, "Secret"), h("dd", null, secret(token.SecretID))],
              h("dt", null, "Valid"),
              h(
                "dd",
                null,
                token.Local ? "in this datacenter" : "in every datacenter",
                token.ExpirationTime ? `, until ${new Date(token.ExpirationTime).toLocaleString()}` : "",
              ),
            ),
            form(),
          ];
        })
      : [pageHead({ up, title: "New token" }), form()];
}

/** Covered until somebody wants it: shoulders and screen shares have eyes. @param {string} text */
function secret(text) {
  return h("details", { class: "secret" }, h("summary", null, "Show"), copyable(text, "the secret"));
}
