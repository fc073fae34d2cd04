/**
 * The neighbors of a service in the mesh. The servers' topology follows routing and transparent proxies, but leaves out
 * what has no instance in this datacenter; what the proxies declare fills that in.
 */

import { url } from "../core/api.js";
import { byHealth } from "./catalog.js";
import { fleetOf, isLocal } from "./fleet.js";
import { decidedBy, isDeniedByDefault, needsJWT } from "./intentions.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {import("./types.js").Neighbor} Row
 * @typedef {"allowed" | "denied" | "partly" | "unknown"} Verdict "partly": by the path, method, header or JWT of a request
 * @typedef {{ key: string, name: string, service?: import("./fleet.js").ServiceHealth, note: string, verdict: Verdict,
 *   isAbsent?: boolean, isPossible?: boolean, intention?: import("./types.js").Intention | null }} Neighbor `note` says why
 *   there is no `service`; `intention` decides about an upstream; absent: it surely has no instance;
 *   possible: nobody names this call, but a transparent proxy could make it
 */

const EVERY = { every: 15_000 };
/** Routing chains that one page asks for. */
const CHAINS_MAX = 20;

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} name
 * @param {Live} summary
 * @param {Live} intentions
 */
export function watchMesh(page, name, summary, intentions) {
  /** @type {Live | undefined} */
  let topology;
  /** @type {Map<string, Live>} */
  const chains = new Map();

  /** @param {string} source @param {string} destination @param {Row | undefined} row @returns {Verdict} */
  function verdictOf(source, destination, row) {
    const found = decidedBy(source, destination, intentions.data ?? []);
    if (found && needsJWT(found)) return "partly";
    // A row without a source is only another spelling of a neighbor, for which the servers made no decision.
    if (row && row.Source !== "")
      return row.Intention.HasPermissions ? "partly" : row.Intention.Allowed ? "allowed" : "denied";
    if (!found) return isDeniedByDefault(fleetOf(summary), intentions) ? "denied" : "unknown";
    return found.Permissions?.length ? "partly" : found.Action === "deny" ? "denied" : "allowed";
  }

  /** Where calls to an upstream end; undefined while that is being asked, and null if it is not known. @param {string} upstream */
  function targetsOf(upstream) {
    if (!chains.has(upstream) && chains.size < CHAINS_MAX)
      chains.set(upstream, page.watch(url`/v1/discovery-chain/${upstream}`, EVERY));
    const chain = chains.get(upstream);
    if (chain?.isLoading) return undefined;
    // Without a mesh, nothing redirects a call.
    if (chain?.error?.trouble === "meshless") return [{ Name: upstream, Datacenter: "", Type: "service" }];
    if (!chain?.data) return null;
    /** @type {import("./types.js").Target[]} */
    const targets = Object.values(chain.data.Chain.Targets);
    return targets.map(({ Service, Datacenter }) => ({ Name: Service, Datacenter, Type: "service" }));
  }

  /** @param {string} other @param {Verdict} verdict @returns {Neighbor} */
  function local(other, verdict) {
    const fleet = fleetOf(summary);
    const service = fleet.byName.get(other);
    const note = service ? "" : fleet.seesAll ? "no instances" : "hidden, or no instances";
    return {
      key: other.toLowerCase(),
      name: service?.name ?? other,
      service,
      note,
      verdict,
      isAbsent: !service && fleet.seesAll,
    };
  }

  /** @param {Row[]} rows @returns {Neighbor[]} */
  function upstreamsOf(rows) {
    /** The upstreams that a resolver may redirect to another service. @type {Set<string>} */
    const unfollowed = new Set();
    const declared = (fleetOf(summary).byName.get(name)?.upstreams ?? []).flatMap((upstream) => {
      if (!isLocal(upstream) || rows.some((row) => row.Name === upstream.Name)) return [upstream];
      const targets = targetsOf(upstream.Name);
      if (targets === null) unfollowed.add(upstream.Name);
      return targets === null ? [upstream] : (targets ?? []);
    });
    return [
      ...declared.map((upstream) => {
        const verdict = verdictOf(name, upstream.Name, undefined);
        if (unfollowed.has(upstream.Name))
          return { ...local(upstream.Name, "unknown"), isAbsent: false, note: "its routing is not known" };
        if (isLocal(upstream)) return local(upstream.Name, verdict);
        const note =
          upstream.Type === "service"
            ? `in ${upstream.Datacenter}`
            : upstream.Type === "peer"
              ? "of a peer"
              : "prepared query";
        return {
          key: `${upstream.Name}\n${note}`,
          name: upstream.Name,
          note,
          verdict: upstream.Type === "service" ? verdict : "unknown",
        };
      }),
      ...decidedLast(rows).map((row) => ({
        ...local(row.Name, verdictOf(name, row.Name, row)),
        isPossible: isPossible(row),
      })),
    ];
  }

  /** @param {Row[]} rows @returns {Neighbor[]} */
  function downstreamsOf(rows) {
    const callers = fleetOf(summary).all.filter(({ upstreams }) =>
      upstreams.some((upstream) => upstream.Name === name && isLocal(upstream)),
    );
    return [
      ...callers.map((caller) => local(caller.name, verdictOf(caller.name, name, undefined))),
      ...decidedLast(rows).map((row) => ({
        ...local(row.Name, verdictOf(row.Name, name, row)),
        isPossible: isPossible(row),
      })),
    ];
  }

  return () => {
    // Without proxies and gateways there is no mesh, and perhaps no CA, without which the servers refuse.
    if (!topology && fleetOf(summary).all.some((service) => service.kind)) {
      const kind = fleetOf(summary).byName.get(name)?.kind === "ingress-gateway" ? "ingress-gateway" : "";
      topology = page.watch(url`/v1/internal/ui/service-topology/${name}?kind=${kind}`, EVERY);
    }
    const isLoading = summary.isLoading || Boolean(topology?.isLoading);
    return {
      isLoading,
      error: topology?.data ? null : topology?.error,
      isTransparent: Boolean(topology?.data?.TransparentProxy),
      isFiltered: Boolean(topology?.data?.FilteredByACLs),
      upstreams: isLoading
        ? []
        : worstFirst(upstreamsOf(topology?.data?.Upstreams ?? [])).map((upstream) => ({
            ...upstream,
            intention: decidedBy(name, upstream.name, intentions.data ?? []),
          })),
      downstreams: isLoading ? [] : worstFirst(downstreamsOf(topology?.data?.Downstreams ?? [])),
    };
  };
}

/** @param {Row} row */
function isPossible({ Source }) {
  return Source === "default-allow" || Source === "wildcard-intention";
}

/** @param {Row[]} rows */
function decidedLast(rows) {
  return rows.toSorted((one, other) => Number(Boolean(one.Source)) - Number(Boolean(other.Source)));
}

/** Of two with one key the later counts. @param {Neighbor[]} all */
function worstFirst(all) {
  const isCut = (/** @type {Neighbor} */ neighbor) =>
    Number(neighbor.verdict === "denied" || Boolean(neighbor.isAbsent));
  return [...new Map(all.map((neighbor) => [neighbor.key, neighbor])).values()].sort(
    (one, other) =>
      Number(Boolean(one.isPossible)) - Number(Boolean(other.isPossible)) ||
      isCut(other) - isCut(one) ||
      Number(!one.service) - Number(!other.service) ||
      (one.service && other.service ? byHealth(one.service, other.service) : one.name.localeCompare(other.name)),
  );
}

/** @typedef {ReturnType<ReturnType<typeof watchMesh>>} Mesh */
