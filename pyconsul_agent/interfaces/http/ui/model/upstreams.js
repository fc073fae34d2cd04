/** The upstreams that proxies declare and cannot reach: those without an instance, and those that intentions deny. */

import { url } from "../core/api.js";
import { count } from "./words.js";
import { fleetOf, isLocal } from "./fleet.js";
import { decidedBy, INTENTIONS, isDeniedByDefault } from "./intentions.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {import("./fleet.js").Fleet} Fleet
 * @typedef {import("./types.js").Upstream} Upstream
 * @typedef {{ source: string, destination: string, intention: import("./types.js").Intention | null }} Denial
 *   without `intention`, the default denies
 * @typedef {{ absent: Map<string, Set<string>>, denied: Denial[], isLoading: boolean, unknown: string }} Unreachable
 *   `absent` has the callers of each upstream; `unknown` is a sentence on what could not be judged
 */

const EVERY = { every: 15_000 };
const ROUTING = ["service-resolver", "service-splitter", "service-router"];
/** Routing chains that the overview asks for. */
const CHAINS_MAX = 20;

/** @param {import("../core/page.js").Page} page @param {Live} summary @returns {() => Unreachable} */
export function watchUpstreams(page, summary) {
  /** Asked for only where there is a mesh. @type {Live[]} */
  const lists = [];
  /** @type {Map<string, Live>} */
  const chains = new Map();

  /** Where calls to a routed upstream end, each target with its failovers; null if that is not known. @param {string} name */
  function targetsOf(name) {
    if (!chains.has(name) && chains.size < CHAINS_MAX)
      chains.set(name, page.watch(url`/v1/discovery-chain/${name}`, EVERY));
    const chain = chains.get(name)?.data?.Chain;
    return chain ? resolved(chain) : null;
  }

  return () => {
    const fleet = fleetOf(summary);
    const calls = fleet.all.flatMap(({ name, upstreams }) => upstreams.filter(isLocal).map((to) => ({ name, to })));
    if (!calls.length) return { absent: new Map(), denied: [], isLoading: false, unknown: "" };
    if (!lists.length)
      lists.push(
        ...[INTENTIONS, ...ROUTING.map((kind) => `/v1/config/${kind}`)].map((path) => page.watch(path, EVERY)),
      );
    if (lists.some((list) => list.isLoading)) return { absent: new Map(), denied: [], isLoading: true, unknown: "" };
    const [intentions, ...routing] = lists;
    const routed = new Set(routing.flatMap((list) => list.data ?? []).map((entry) => entry.Name));
    // Without these lists, any upstream may be routed elsewhere.
    const mayBeRouted = (/** @type {string} */ name) => routed.has(name) || routing.some((list) => !list.data);
    const followed = calls.map(({ name, to }) => ({ name, ends: mayBeRouted(to.Name) ? targetsOf(to.Name) : [[to]] }));
    const unfollowed = followed.filter((call) => !call.ends).length;
    const error = lists.find((list) => list.error)?.error;
    const isLoading = [...chains.values()].some((chain) => chain.isLoading);
    const unknown = error
      ? `Upstream reachability is unknown: ${error.message}`
      : unfollowed && !isLoading
        ? `The routing of ${count(unfollowed, "upstream")} was not checked.`
        : "";
    return { ...judged(followed, fleet, intentions), isLoading, unknown };
  };
}

/** @param {import("./types.js").Chain} chain @returns {Upstream[][]} */
function resolved({ Nodes, Targets }) {
  return Object.values(Nodes).flatMap(({ Resolver }) => {
    if (!Resolver) return [];
    const targets = [Resolver.Target, ...(Resolver.Failover?.Targets ?? [])].map((id) => Targets[id]);
    return [
      targets.map(({ Service, Datacenter, Peer }) => ({ Name: Service, Datacenter, Type: Peer ? "peer" : "service" })),
    ];
  });
}

/** @param {{ name: string, ends: Upstream[][] | null }[]} calls @param {Fleet} fleet @param {Live} intentions */
function judged(calls, fleet, intentions) {
  /** @type {Unreachable["absent"]} */
  const absent = new Map();
  /** @type {Map<string, Denial>} */
  const denied = new Map();
  /** @type {Map<string, import("./types.js").Intention[]>} */
  const byDestination = Map.groupBy(intentions.data ?? [], (intention) => intention.DestinationName);
  for (const { name: source, ends } of calls) {
    for (const targets of (ends ?? []).filter(([first]) => isLocal(first))) {
      const destination = targets[0].Name;
      if (fleet.seesAll && targets.every((target) => isLocal(target) && !fleet.byName.has(target.Name)))
        absent.set(destination, (absent.get(destination) ?? new Set()).add(source));
      const fitting = [destination, "*"].flatMap((name) => byDestination.get(name) ?? []);
      const intention = decidedBy(source, destination, fitting);
      if (intention ? intention.Action === "deny" : isDeniedByDefault(fleet, intentions))
        denied.set(`${source}\n${destination}`, { source, destination, intention });
    }
  }
  return { absent, denied: [...denied.values()] };
}
