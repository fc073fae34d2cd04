/** Lists of services and nodes: their order, their search, and the health of nodes. */

import { healthOf, instanceHealth, tally, total, WORST_FIRST } from "./health.js";

/**
 * @typedef {import("./types.js").Check} Check
 * @typedef {import("./types.js").ServiceSummary} ServiceSummary
 * @typedef {import("./types.js").CatalogNode} CatalogNode
 * @typedef {import("./health.js").Health} Health
 * @typedef {import("./health.js").Tally} Tally
 * @typedef {{ name: string, address: string, meta: Record<string, string>, tally: Tally, health: Health,
 *   text: string }} NodeHealth
 */

export const SERVICES = "/v1/internal/ui/services";
export const NODES = "/v1/catalog/nodes";

/**
 * Names to choose from in a form.
 * @param {import("../core/page.js").Page} page
 * @returns {() => string[]}
 */
export function serviceNames(page) {
  const source = page.watch(SERVICES, { every: 30_000 });
  return () => (source.data ?? []).map((/** @type {ServiceSummary} */ service) => service.Name);
}

/**
 * A node's health is that of its own checks; its columns are the services on it.
 * @param {CatalogNode[]} nodes
 * @param {import("./fleet.js").Fleet} fleet
 * @returns {NodeHealth[]}
 */
export function nodeHealth(nodes, fleet) {
  /** @type {Map<string, Map<string, Health>>} */
  const services = new Map(nodes.map((node) => [node.Node, new Map()]));
  for (const service of fleet.services) {
    for (const node of service.nodes) services.get(node)?.set(service.name, "passing");
    for (const node of service.standbyNodes) services.get(node)?.set(service.name, "standby");
    for (const node of service.unknownNodes) services.get(node)?.set(service.name, "unknown");
    for (const { node, health } of service.failing.toReversed()) services.get(node)?.set(service.name, health);
  }
  return nodes.map((node) => {
    const here = services.get(node.Node) ?? new Map();
    const own = instanceHealth(fleet.nodeChecks.get(node.Node) ?? []);
    return {
      name: node.Node,
      address: node.Address,
      meta: node.Meta ?? {},
      tally: tally(here.values()),
      health: own === "passing" && fleet.unattended?.has(`${node.Node}\n`) ? "unknown" : own,
      text: [node.Node, node.Address, ...Object.entries(node.Meta ?? {}).map((pair) => pair.join("=")), ...here.keys()]
        .join(" ")
        .toLowerCase(),
    };
  });
}

/**
 * The worst first; among equals, that which has the greater part of its instances so.
 * @template {{ health: Health, name: string, tally: Tally }} T
 * @param {T} one
 * @param {T} other
 */
export function byHealth(one, other) {
  const part = (/** @type {T} */ row) =>
    row.health === "passing" ? 0 : row.tally[row.health] / (total(row.tally) || 1);
  return (
    WORST_FIRST.indexOf(one.health) - WORST_FIRST.indexOf(other.health) || part(other) - part(one) || byName(one, other)
  );
}

/** @type {WeakMap<{ name: string }, string>} */
const sortKeys = new WeakMap();

/**
 * “app-2” before “app-10”, without a collator, which is slow to start.
 * @param {{ name: string }} one
 * @param {{ name: string }} other
 */
export function byName(one, other) {
  const [first, second] = [sortKey(one), sortKey(other)];
  return first < second ? -1 : Number(first > second);
}

/** @param {{ name: string }} item */
function sortKey(item) {
  let key = sortKeys.get(item);
  if (key === undefined)
    sortKeys.set(item, (key = item.name.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(20, "0"))));
  return key;
}

/** Every word must be somewhere. @param {string} search @returns {(item: { text: string }) => boolean} */
export function matcher(search) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  return (item) => words.every((word) => item.text.includes(word));
}

/** Critical checks first, and among equals the latest change. @param {Check} one @param {Check} other */
export function byUrgency(one, other) {
  return byStatus(one, other) || other.ModifyIndex - one.ModifyIndex;
}

/** @param {Check} one @param {Check} other */
export function byStatus(one, other) {
  return WORST_FIRST.indexOf(healthOf(one)) - WORST_FIRST.indexOf(healthOf(other));
}
