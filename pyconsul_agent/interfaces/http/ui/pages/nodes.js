/** Every node with its own health, and its services as columns. */

import { memo } from "../core/page.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { byHealth, byName, matcher, nodeHealth, NODES } from "../model/catalog.js";
import { distancesFrom } from "../model/distance.js";
import { fleetOf, SUMMARY } from "../model/fleet.js";
import { needsAttention, total } from "../model/health.js";
import { isHome, SELF } from "../model/self.js";
import { count } from "../model/words.js";
import { healthWord } from "../parts/check.js";
import { healthColumns } from "../parts/health-columns.js";
import { choices, pageHead } from "../parts/page-head.js";
import { Rows } from "../parts/rows.js";
import { searchField } from "../parts/search.js";
import { empty, emptyList, hiddenNote, whenThere } from "../parts/states.js";

/** @typedef {import("../model/catalog.js").NodeHealth} NodeHealth */

/** @type {import("../core/page.js").PageMaker} */
export function nodesPage(page) {
  page.title = "Nodes";
  const nodes = page.watch(NODES);
  const summary = page.watch(SUMMARY);
  const coordinates = page.watch("/v1/coordinate/nodes", { every: 30_000 });
  const agent = page.watch(SELF, { every: 600_000 });
  const [wanted, want] = page.choices({ search: "", health: "", sort: "health" });

  /** @type {Map<string, number>} */
  let away = new Map();
  const measure = memo(
    (/** @type {string | undefined} */ from, /** @type {any[]} */ all) =>
      new Map(distancesFrom(from ?? "", all ?? []).map(({ node, ms }) => [node, ms])),
  );
  /** @type {Record<string, (one: NodeHealth, other: NodeHealth) => number>} */
  const orders = {
    health: byHealth,
    name: byName,
    columns: (one, other) => total(other.tally) - total(one.tally) || byName(one, other),
    away: (one, other) => (away.get(one.name) ?? Infinity) - (away.get(other.name) ?? Infinity) || byName(one, other),
  };
  const join = memo(nodeHealth);
  const rows = new Rows({
    name: "rows-nodes",
    label: "Nodes",
    onSort: (sort) => want({ sort }),
    row: (/** @type {NodeHealth} */ node) => nodeRow(node, away.get(node.name)),
    columns: [
      { name: "name", label: "Node", isSortable: true },
      { name: "columns", label: "Services", isSortable: true },
      { name: "health", label: "Health", isSortable: true },
      { name: "address", label: "Address" },
      { name: "away", label: "Round trip", isSortable: true },
      { name: "meta", label: "Meta" },
    ],
  }).on(page);

  return () => [
    pageHead({ title: "Nodes" }),
    // A node without its health would look healthy.
    whenThere(summary.data ? nodes : summary, () => {
      const fleet = fleetOf(summary);
      away = measure(isHome(agent.data) ? agent.data?.Config.NodeName : "", coordinates.data);
      const all = join(nodes.data, fleet);
      const troubled = all.filter((node) => needsAttention(node.health));
      const shown = (wanted.health ? troubled : all)
        .filter(matcher(wanted.search))
        .sort(orders[wanted.sort] ?? byHealth);
      return [
        !fleet.seesAll && all.length > 0 && hiddenNote(fleet.seesAllNodes ? "services" : "nodes"),
        h(
          "div",
          { class: "tools", key: "tools" },
          searchField({
            value: wanted.search,
            label: "Search by name, address, meta or service",
            onChange: (search) => want({ search }),
          }),
          choices(
            "Show",
            [
              { value: "", label: "All", count: all.length },
              { value: "trouble", label: "Needs attention", count: troubled.length },
            ],
            wanted.health,
            (health) => want({ health }),
          ),
        ),
        h("p", { class: "unseen", role: "status", key: "count" }, count(shown.length, "node")),
        shown.length
          ? rows.show(shown, wanted.sort)
          : !all.length
            ? emptyList("No nodes yet", "A node appears here as soon as its agent joins.", !fleet.seesAllNodes)
            : empty(
                "No node matches",
                wanted.search ? `Nothing matches “${wanted.search}”.` : "No visible node needs attention.",
              ),
      ];
    }),
  ];
}

/** @param {NodeHealth} node @param {number | undefined} ms */
function nodeRow(node, ms) {
  return {
    key: node.name,
    cells: [
      h("a", { class: "main", href: to("nodes", node.name, "health-checks") }, node.name),
      healthColumns(node.tally, { isQuiet: true }),
      healthWord(node.health),
      h("code", null, node.address),
      h("span", { class: "soft number" }, ms === undefined ? "" : `${ms.toFixed(1)} ms`),
      h(
        "span",
        { class: "soft" },
        Object.entries(node.meta)
          .filter(([, value]) => value)
          .map((pair) => pair.join(" "))
          .join(", "),
      ),
    ],
  };
}
