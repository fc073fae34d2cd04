/** The gateways of the mesh, and the routes of API gateways with the reasons why some are not served. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { fleetOf, SUMMARY } from "../model/fleet.js";
import { healthLine } from "../parts/health-columns.js";
import { pageHead } from "../parts/page-head.js";
import { emptyList, hiddenNote, whenThere } from "../parts/states.js";
import { CONFIG } from "./config.js";
import { table } from "./peers.js";

/**
 * @typedef {{ Type: string, Status: string, Message: string, Resource?: { Name: string, SectionName: string } }} Condition
 * @typedef {{ Kind: string, Name: string, Status?: { Conditions?: Condition[] }, Parents?: { Name: string }[],
 *   Services?: { Name: string }[], Rules?: { Services?: { Name: string }[] }[] }} Entry
 */

/** @type {import("../core/page.js").PageMaker} */
export function gatewaysPage(page) {
  page.title = "Gateways";
  const entries = page.watch(CONFIG);
  const summary = page.watch(SUMMARY);
  const view = () => {
    const fleet = fleetOf(summary);
    /** @type {Entry[]} */
    const all = entries.data;
    const configured = all.filter(({ Kind }) => /^(api|ingress|terminating)-gateway$/.test(Kind));
    const routes = all.filter(({ Kind }) => Kind.endsWith("-route"));
    const unconfigured = fleet.all
      .filter(({ kind, name }) => kind.endsWith("-gateway") && !configured.some((entry) => entry.Name === name))
      .map(({ kind, name }) => ({ Kind: kind, Name: name }));
    const gateways = [...configured, ...unconfigured].map((entry) => {
      const service = fleet.byName.get(entry.Name);
      const absent = fleet.seesAll ? "no instances" : "hidden, or no instances";
      const hasEntry = configured.includes(entry);
      return row(entry, hasEntry, [
        service?.kind === entry.Kind ? h("a", { href: to("services", entry.Name) }, healthLine(service.tally)) : absent,
        hasEntry ? entry.Kind === "api-gateway" && statusView(entry) : entry.Kind !== "mesh-gateway" && "no entry",
      ]);
    });
    if (!gateways.length && !routes.length)
      return emptyList("No gateways yet", "Start one with `connect envoy -gateway`.");
    return h(
      "div",
      { class: "gateways" },
      entries.isFiltered && hiddenNote("gateways and routes"),
      gateways.length > 0 && table("Gateways", ["Gateway", "Kind", "Instances", "Status"], gateways),
      routes.length > 0 && [
        h("h2", { key: "routes" }, "Routes"),
        table("Routes", ["Route", "Kind", "Gateways", "Services", "Status"], routes.map(routeRow)),
      ],
    );
  };
  return () => [
    pageHead({ title: "Gateways", about: "Where traffic enters and leaves the mesh." }),
    whenThere(summary, () => whenThere(entries, view)),
  ];
}

/** @param {Entry} entry @param {boolean} hasEntry @param {import("../core/view.js").Child[]} cells */
function row({ Kind, Name }, hasEntry, cells) {
  const labels = Kind.endsWith("-route") ? ["Kind", "Gateways", "Services"] : ["Kind", "Instances"];
  return h(
    "tr",
    { key: `${Kind} ${Name}` },
    h("th", { scope: "row" }, hasEntry ? h("a", { href: to("config", Kind, Name) }, Name) : Name),
    [Kind, ...cells].map((cell, column) => h("td", { "data-label": labels[column] }, cell)),
  );
}

/** @param {Entry} route */
function routeRow(route) {
  const names = (/** @type {{ Name: string }[]} */ all) =>
    [...new Set(all.map((reference) => reference.Name))].join(", ");
  const services = route.Services ?? (route.Rules ?? []).flatMap((rule) => rule.Services ?? []);
  return row(route, true, [names(route.Parents ?? []), names(services), statusView(route)]);
}

/** Shows the conditions that fail. The leader writes them, so a new entry has none for a moment. @param {Entry} entry */
function statusView({ Status, Parents }) {
  const conditions = Status?.Conditions ?? [];
  const failing = conditions.filter((condition) => (condition.Status === "True") === (condition.Type === "Conflicted"));
  if (failing.length)
    return failing.map(({ Message, Resource }) =>
      h(
        "div",
        { class: "word critical" },
        [Resource?.SectionName || Resource?.Name, Message].filter(Boolean).join(": "),
      ),
    );
  if (!conditions.length) return "not known yet";
  return Parents?.length ? "bound" : "accepted";
}
