/** Every service, worst first: searched by name, tag or node. */

import { memo } from "../core/page.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { byHealth, byName, matcher } from "../model/catalog.js";
import { countsAsTroubled, fleetOf, SUMMARY } from "../model/fleet.js";
import { inWords, total } from "../model/health.js";
import { count } from "../model/words.js";
import { healthColumns } from "../parts/health-columns.js";
import { choices, pageHead } from "../parts/page-head.js";
import { Rows } from "../parts/rows.js";
import { searchField } from "../parts/search.js";
import { tagLinks } from "../parts/tags.js";
import { empty, emptyList, hiddenNote, whenThere } from "../parts/states.js";

/** @typedef {import("../model/fleet.js").ServiceHealth} ServiceHealth */

/** @type {Record<string, (one: ServiceHealth, other: ServiceHealth) => number>} */
const ORDERS = {
  health: byHealth,
  name: byName,
  columns: (one, other) => total(other.tally) - total(one.tally) || byName(one, other),
};
/** @type {Record<string, (service: ServiceHealth) => boolean>} */
const FILTERS = {
  "": (service) => !service.sidecarOf,
  trouble: countsAsTroubled,
  proxies: (service) => Boolean(service.kind),
};

/** @type {import("../core/page.js").PageMaker} */
export function servicesPage(page) {
  page.title = "Services";
  const source = page.watch(SUMMARY);
  const [wanted, want] = page.choices({ search: "", health: "", sort: "health" });

  // Sorted before it is filtered: then a typed letter costs no sorting.
  const sort = memo((/** @type {ServiceHealth[]} */ all, /** @type {string} */ order) =>
    [...all].sort(ORDERS[order] ?? byHealth),
  );
  const choose = memo(
    (/** @type {ServiceHealth[]} */ sorted, /** @type {string} */ search, /** @type {string} */ health) =>
      sorted.filter(FILTERS[health] ?? FILTERS[""]).filter(matcher(search)),
  );
  const rows = new Rows({
    name: "rows-services",
    label: "Services",
    row: serviceRow,
    onSort: (order) => want({ sort: order }),
    columns: [
      { name: "name", label: "Service", isSortable: true },
      { name: "columns", label: "Instances", isSortable: true },
      { name: "health", label: "Health", isSortable: true },
      { name: "tags", label: "Tags" },
      { name: "nodes", label: "Nodes" },
    ],
  }).on(page);

  return () => [
    pageHead({ title: "Services" }),
    whenThere(source, () => {
      const { listed: all, seesAll } = fleetOf(source);
      const shown = choose(sort(all, wanted.sort), wanted.search, wanted.health);
      const of = (/** @type {string} */ filter) => all.filter(FILTERS[filter]).length;
      return [
        !seesAll && all.length > 0 && hiddenNote("services and nodes"),
        h(
          "div",
          { class: "tools", key: "tools" },
          searchField({
            value: wanted.search,
            label: "Search by name, tag or node",
            onChange: (search) => want({ search }),
          }),
          choices(
            "Show",
            [
              { value: "", label: "All", count: of("") },
              { value: "trouble", label: "Needs attention", count: of("trouble") },
              ...(of("proxies") ? [{ value: "proxies", label: "Proxies and gateways", count: of("proxies") }] : []),
            ],
            wanted.health,
            (health) => want({ health }),
          ),
        ),
        h("p", { class: "unseen", role: "status", key: "count" }, count(shown.length, "service")),
        shown.length ? rows.show(shown, wanted.sort) : nothing(fleetOf(source), wanted.search),
      ];
    }),
  ];
}

/** @param {ServiceHealth} service */
function serviceRow(service) {
  const isGone = total(service.tally) + service.tally.standby === 0;
  return {
    key: service.name,
    cells: [
      h("a", { class: "main", href: to("services", service.name, isGone ? "timeline" : "instances") }, service.name),
      healthColumns(service.tally, { isQuiet: true }),
      h("span", { class: `word ${service.health}` }, isGone ? "no instances" : inWords(service.tally)),
      tagLinks(service.tags, { isAside: true }),
      h("span", { class: "soft", title: service.nodes.join(", ") }, service.nodes.join(", ")),
    ],
  };
}

/** @param {import("../model/fleet.js").Fleet} fleet @param {string} search */
function nothing({ listed, seesAll, troubledNodes }, search) {
  if (!listed.length)
    return emptyList(
      "No services yet",
      "A service appears here as soon as an agent registers it, from a config file or with PUT /v1/agent/service/register.",
      !seesAll,
    );
  if (!search && troubledNodes)
    return empty(
      "No service needs attention by itself",
      "An instance on a failing node counts as that node's problem, as long as its service has a healthy one left.",
      h("a", { href: `${to("nodes")}?health=trouble` }, `See the ${count(troubledNodes, "failing node")}`),
    );
  return empty(
    "No service matches",
    search ? `Nothing has “${search}” in its name, its tags or its nodes.` : "No visible service needs attention.",
  );
}
