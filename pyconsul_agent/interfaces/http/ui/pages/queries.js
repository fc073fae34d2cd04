/** Prepared queries: names that DNS answers by a rule. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { mayAny } from "../model/rights.js";
import { domainOf, SELF } from "../model/self.js";
import { copyable } from "../parts/copy.js";
import { pageHead } from "../parts/page-head.js";
import { emptyList, whenThere } from "../parts/states.js";

/** @typedef {import("../model/types.js").Query} Query */

export const QUERIES = "/v1/query";

/** @type {import("../core/page.js").PageMaker} */
export function queriesPage(page) {
  page.title = "Prepared queries";
  const queries = page.watch(QUERIES);
  const agent = page.watch(SELF, { every: 600_000 });
  return () => [
    pageHead({
      title: "Prepared queries",
      about:
        "Rule-based DNS names: only healthy instances, the nearest ones, or another datacenter when all else fails.",
      actions: mayAny("query") && h("a", { class: "button", href: to("queries", "create") }, "New query"),
    }),
    whenThere(queries, () =>
      !queries.data.length
        ? emptyList("No prepared queries yet", "Plain service names work without them.")
        : h(
            "ul",
            { class: "lines queries", key: "queries" },
            queries.data.map((/** @type {Query} */ query) =>
              h(
                "li",
                { key: query.ID },
                h("a", { href: to("queries", query.ID) }, query.Name || query.ID.slice(0, 8)),
                h("span", { class: "soft" }, inWords(query)),
                query.Name && !query.Template?.Type
                  ? copyable(`${query.Name}.query.${domainOf(agent.data)}`, "the DNS name")
                  : h("span", { class: "tag" }, query.Template?.Type ? "template" : "no name"),
              ),
            ),
          ),
    ),
  ];
}

/** @param {Query} query */
export function inWords({ Service }) {
  const { NearestN = 0, Datacenters, Targets } = Service.Failover ?? {};
  const targets = (Targets ?? []).map(({ Peer, Datacenter }) => (Peer ? `the peer ${Peer}` : Datacenter));
  const others = [NearestN && `the ${NearestN} nearest datacenters`, ...(Datacenters ?? []), ...targets].filter(
    Boolean,
  );
  return [
    Service.OnlyPassing ? `healthy instances of ${Service.Service}` : Service.Service,
    Service.Tags?.length && `with ${Service.Tags.join(" and ")}`,
    Service.Near && `nearest to ${Service.Near === "_agent" ? "the client" : Service.Near}`,
    others.length && `else from ${others.join(", ")}`,
  ]
    .filter(Boolean)
    .join(", ");
}
