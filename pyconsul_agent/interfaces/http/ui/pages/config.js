/** Config entries, by kind. */

import { to, toHistory } from "../core/route.js";
import { h } from "../core/view.js";
import { mayAny } from "../model/rights.js";
import { count } from "../model/words.js";
import { pageHead } from "../parts/page-head.js";
import { emptyList, whenThere } from "../parts/states.js";

/** @typedef {import("../model/types.js").ConfigEntry} ConfigEntry */

export const CONFIG = "/v1/config/";

/** What each kind is for, since their names do not tell. @type {Record<string, string>} */
export const KINDS = {
  "proxy-defaults": "Defaults for every proxy",
  "service-defaults": "Protocol and mesh settings of a service",
  "service-resolver": "Which instances receive traffic: subsets, redirects, failover",
  "service-splitter": "Shares of traffic, for gradual releases",
  "service-router": "Routing by path, header or method",
  "service-intentions": "Who may connect to a service",
  "ingress-gateway": "What is reachable from outside the mesh",
  "terminating-gateway": "External services that the mesh may reach",
  "api-gateway": "Listeners for traffic from outside the mesh",
  "http-route": "HTTP requests from an API gateway to services",
  "tcp-route": "Connections from an API gateway to a service",
  "jwt-provider": "An issuer of tokens that intentions can require",
  "exported-services": "Which services peers may discover and reach",
  mesh: "Settings of the whole mesh",
};

/** @type {import("../core/page.js").PageMaker} */
export function configPage(page) {
  page.title = "Config entries";
  const entries = page.watch(CONFIG);
  return () => [
    pageHead({
      title: "Config entries",
      about: "How the service mesh treats its services.",
      actions: [
        h("a", { class: "button", href: toHistory({ kind: "config" }) }, "Changes"),
        mayAny("service", "intention", "mesh") &&
          h("a", { class: "button", href: to("config", "create") }, "New entry"),
      ],
    }),
    whenThere(entries, () => {
      /** @type {Map<string, ConfigEntry[]>} */
      const byKind = Map.groupBy(entries.data, (/** @type {ConfigEntry} */ entry) => entry.Kind);
      if (!byKind.size)
        return emptyList(
          "No config entries yet",
          "A service mesh works without them. They are needed for routes, splits, failover and gateways.",
        );
      return [...byKind].sort().map(([kind, members]) =>
        h(
          "section",
          { class: "kind", key: kind, "aria-label": kind },
          h(
            "div",
            null,
            h("h2", null, kind),
            h("p", { class: "soft" }, KINDS[kind] ?? count(members.length, "entry", "entries")),
          ),
          h(
            "ul",
            { class: "lines" },
            members.map((entry) =>
              h(
                "li",
                { key: entry.Name },
                h("a", { href: to("config", kind, entry.Name) }, entry.Name),
                h("span", { class: "soft" }, gist(entry)),
              ),
            ),
          ),
        ),
      );
    }),
  ];
}

/** The first few settings, to tell entries apart. @param {ConfigEntry} entry */
function gist({ Kind, Name, CreateIndex, ModifyIndex, Hash, PrivateKey, ...rest }) {
  return Object.entries(rest)
    .filter(([, value]) => brief(value))
    .slice(0, 3)
    .map(([name, value]) => `${name} ${brief(value)}`)
    .join(", ");
}

/** Of a list its length, of a block the keys that are set; empty for what is off. @param {any} value */
function brief(value) {
  if (Array.isArray(value)) return String(value.length || "");
  if (!value || typeof value !== "object") return String(value || "");
  return Object.keys(value)
    .filter((key) => value[key])
    .join(" ");
}
