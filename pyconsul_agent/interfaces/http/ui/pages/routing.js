/** Where requests to a service end: its routes, splits and resolvers as a tree, with the health of each target. */

import { url } from "../core/api.js";
import { route, to, toDatacenter } from "../core/route.js";
import { h } from "../core/view.js";
import { fleetOf } from "../model/fleet.js";
import { instanceHealth, tally, total, worstOf } from "../model/health.js";
import { healthLine } from "../parts/health-columns.js";
import { whenThere } from "../parts/states.js";

/**
 * @typedef {import("../core/view.js").Child} Child
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {import("../model/types.js").Chain} Chain
 * @typedef {import("../model/types.js").Target} Target
 */

const EVERY = { every: 15_000 };
/** Subsets and other datacenters whose instances one page asks for. */
const ASKED_MAX = 20;

/** @param {import("../core/page.js").Page} page @param {string} name @param {Live} summary @returns {() => Child} */
export function watchRouting(page, name, summary) {
  const source = page.watch(url`/v1/discovery-chain/${name}`, EVERY);
  /** @type {Map<string, Live>} */
  const asked = new Map();

  /** Undefined if it is not known. @param {Target} target */
  function healthOf({ Service, Datacenter, Subset }) {
    if (!Subset?.Filter && Datacenter === route().dc)
      return summary.data && (fleetOf(summary).byName.get(Service)?.tally ?? tally([]));
    const path = `${url`/v1/health/connect/${Service}?dc=${Datacenter}`}&filter=${encodeURIComponent(Subset?.Filter ?? "")}`;
    if (!asked.has(path) && asked.size < ASKED_MAX) asked.set(path, page.watch(path, EVERY));
    /** @type {import("../model/types.js").Instance[] | undefined} */
    const found = asked.get(path)?.data;
    return found && tally(found.map((instance) => instanceHealth(instance.Checks)));
  }

  /** @param {Target} target @param {string} kind @param {Child} [more] */
  function targetCard(target, kind, more) {
    const { Service, ServiceSubset, Datacenter, Subset } = target;
    const counted = healthOf(target);
    const isNone = counted && !total(counted) && fleetOf(summary).seesAll;
    const none = isNone ? (Subset?.Filter ? "no instance in the mesh matches" : "no instances") : "health not known";
    return h(
      "div",
      { class: `card ${isNone ? "critical" : counted ? worstOf(counted) : ""}` },
      h("small", null, kind),
      h(
        "span",
        null,
        h("a", { href: toDatacenter(Datacenter, "services", Service, "instances") }, Service),
        ServiceSubset && ` subset ${ServiceSubset}`,
        Datacenter !== route().dc && ` in ${Datacenter}`,
      ),
      Subset?.Filter && h("code", null, Subset.Filter),
      counted && total(counted) ? healthLine(counted) : h("span", { class: isNone ? "word critical" : "soft" }, none),
      more,
    );
  }

  /** The branches that begin at a node of the chain. @param {Chain} chain @param {string} key @returns {Child[]} */
  function branches(chain, key) {
    const { Routes, Splits, Resolver } = chain.Nodes[key];
    if (Routes)
      return Routes.map(({ Definition, NextNode }, at) =>
        branch(step(`Route ${at + 1}`, routeWords(Definition)), branches(chain, NextNode)),
      );
    if (Splits)
      return Splits.map(({ Weight = 0, NextNode }) =>
        branch(step("Split", [`${Weight} %`]), branches(chain, NextNode)),
      );
    if (!Resolver) return [];
    const timeout =
      Resolver.ConnectTimeout && h("span", { class: "soft" }, `connects within ${Resolver.ConnectTimeout}`);
    const failover = (Resolver.Failover?.Targets ?? []).map((id, at) =>
      branch(targetCard(chain.Targets[id], `Failover ${at + 1}`), []),
    );
    return [branch(targetCard(chain.Targets[Resolver.Target], "Target", timeout), failover)];
  }

  return () =>
    whenThere(source, () => {
      /** @type {Chain} */
      const chain = source.data.Chain;
      const start = h("div", { class: "card" }, h("small", null, `Requests by ${chain.Protocol}`), h("b", null, name));
      return h(
        "section",
        { "aria-labelledby": "chain", key: "chain" },
        h("h2", { id: "chain" }, "Routing chain"),
        h("div", { class: "chain", tabindex: "0" }, h("ul", null, branch(start, branches(chain, chain.StartNode)))),
        h(
          "p",
          { class: "soft" },
          "Mesh proxies use the first matching route. Routers, splitters and resolvers are ",
          h("a", { href: to("config") }, "config entries"),
          ".",
        ),
      );
    });
}

/** @param {Child} card @param {Child[]} further */
function branch(card, further) {
  return h("li", null, card, further.length > 0 && h("ul", null, further));
}

/** @param {string} kind @param {string[]} lines */
function step(kind, lines) {
  return h(
    "div",
    { class: "card step" },
    h("small", null, kind),
    lines.map((line) => h("code", null, line)),
  );
}

/** What a route matches, and what it does besides. @param {import("../model/types.js").RouteDefinition} definition */
function routeWords({ Match, Destination }) {
  const { PathExact, PathPrefix, PathRegex, Methods, Header, QueryParam } = Match?.HTTP ?? {};
  const pair =
    (/** @type {string} */ kind) =>
    (/** @type {Record<string, any>} */ { Name, Invert, ...rule }) => {
      const [how = "Present", value = true] = Object.entries(rule).find(([, operand]) => operand) ?? [];
      return `${kind} ${Name} ${Invert ? "not " : ""}${how.toLowerCase()}${value === true ? "" : ` ${value}`}`;
    };
  const matches = [
    Methods?.join(", "),
    PathExact && `path ${PathExact}`,
    PathPrefix && PathPrefix !== "/" && `path prefix ${PathPrefix}`,
    PathRegex && `path regex ${PathRegex}`,
    ...(Header ?? []).map(pair("header")),
    ...(QueryParam ?? []).map(pair("parameter")),
  ].filter(Boolean);
  const { PrefixRewrite, RequestTimeout, NumRetries } = Destination ?? {};
  const effects = [
    PrefixRewrite && `rewrites to ${PrefixRewrite}`,
    RequestTimeout && `timeout ${RequestTimeout}`,
    NumRetries && `retries ${NumRetries}`,
  ];
  return [...(matches.length ? matches : ["every request"]), ...effects.filter(Boolean)].map(String);
}
