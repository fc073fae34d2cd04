/** Tokens, policies, roles and auth methods as lists. */

import { memo } from "../core/page.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { byName, matcher } from "../model/catalog.js";
import { grants } from "../model/access.js";
import { may } from "../model/rights.js";
import { copyable } from "../parts/copy.js";
import { pageHead } from "../parts/page-head.js";
import { Rows } from "../parts/rows.js";
import { searchField } from "../parts/search.js";
import { empty, whenThere } from "../parts/states.js";

/**
 * @typedef {import("../model/types.js").Token} Token
 * @typedef {import("../model/types.js").Policy} Policy
 * @typedef {import("../model/types.js").Role} Role
 */

/**
 * @type {Record<string, { title: string, one: string, about: string,
 *   cells: (thing: any) => import("../core/view.js").Child[], columns: string[] }>}
 */
const LISTS = {
  tokens: {
    title: "Tokens",
    one: "token",
    about: "Anyone with a token's secret has its permissions.",
    columns: ["Token", "Grants", "Accessor ID"],
    cells: (/** @type {Token} */ token) => [
      h("a", { class: "main", href: to("acls", "tokens", token.AccessorID) }, token.Description || "No description"),
      [
        grants(token) || h("span", { class: "soft" }, "nothing"),
        token.ExpirationTime
          ? h("span", { class: "soft" }, ` until ${new Date(token.ExpirationTime).toLocaleString()}`)
          : null,
      ],
      copyable(token.AccessorID, "the accessor ID"),
    ],
  },
  policies: {
    title: "Policies",
    one: "policy",
    about: "Rules that tokens and roles share.",
    columns: ["Policy", "For", "Valid in"],
    cells: (/** @type {Policy} */ policy) => [
      h("a", { class: "main", href: to("acls", "policies", policy.ID) }, policy.Name),
      h("span", { class: "soft" }, policy.Description),
      h("span", { class: "soft" }, policy.Datacenters?.join(", ") || "every datacenter"),
    ],
  },
  roles: {
    title: "Roles",
    one: "role",
    about: "Named sets of policies for people and programs with the same job.",
    columns: ["Role", "For", "Grants"],
    cells: (/** @type {Role} */ role) => [
      h("a", { class: "main", href: to("acls", "roles", role.ID) }, role.Name),
      h("span", { class: "soft" }, role.Description),
      grants(role),
    ],
  },
  "auth-methods": {
    title: "Auth methods",
    one: "auth method",
    about: "Exchange external credentials for tokens.",
    columns: ["Auth method", "For", "Type"],
    cells: (/** @type {{ Name: string, DisplayName?: string, Description?: string, Type: string }} */ method) => [
      h("a", { class: "main", href: to("acls", "auth-methods", method.Name) }, method.DisplayName || method.Name),
      h("span", { class: "soft" }, method.Description ?? ""),
      h("span", { class: "soft" }, method.Type),
    ],
  },
};

/** @type {import("../core/page.js").PageMaker} */
export function accessPage(page) {
  const kind = page.route.rest[0] in LISTS ? page.route.rest[0] : "tokens";
  const { title, one, about, cells, columns } = LISTS[kind];
  page.title = title;
  const source = page.watch(`/v1/acl/${kind}`, { every: 5000 });
  const [wanted, want] = page.choices({ search: "" });
  const index = memo((/** @type {any[]} */ all) =>
    all
      .map((thing) => ({
        thing,
        name: `${thing.DisplayName || thing.Name || thing.Description} ${thing.AccessorID ?? ""}`,
        text: [thing.Name, thing.Description, thing.AccessorID, thing.ID, grants(thing)].join(" ").toLowerCase(),
      }))
      .sort(byName),
  );
  let { search } = wanted;
  /** A text that finds nothing may be a pasted secret, so it stays out of the browser's history. @param {string} text */
  const find = (text) => {
    search = text;
    want({ search: index(source.data).some(matcher(text)) ? text : "" });
  };
  const rows = new Rows({
    name: "rows-access",
    label: title,
    columns: ["name", "second", "third"].map((name, column) => ({ name, label: columns[column] })),
    row: (/** @type {{ thing: any }} */ { thing }) => ({
      key: thing.AccessorID ?? thing.ID ?? thing.Name,
      cells: cells(thing),
    }),
  }).on(page);

  return () => [
    pageHead({
      title,
      about,
      actions: source.data && may("acl") && h("a", { class: "button", href: to("acls", kind, "create") }, `New ${one}`),
    }),
    source.error?.trouble === "off"
      ? empty(
          "Access control is off",
          "Anyone who can reach an agent has full access. To change that, set acl.enabled in every agent's configuration, servers first.",
        )
      : whenThere(source, () => {
          const shown = index(source.data).filter(matcher(search));
          return [
            h(
              "div",
              { class: "tools", key: "tools" },
              searchField({
                value: search,
                label: `Search ${title.toLowerCase()}`,
                onChange: find,
              }),
            ),
            shown.length
              ? rows.show(shown)
              : search
                ? empty(`No ${one} matches`, `Nothing matches “${search}”.`)
                : empty(`No ${title.toLowerCase()} yet`, about),
          ];
        }),
  ];
}
