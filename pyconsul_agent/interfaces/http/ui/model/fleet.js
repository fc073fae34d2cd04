/**
 * The health of the datacenter, from the agent's summary and the servers' problems. Menu, headline and lists all count
 * what is worked out here, so they agree.
 */

import { route } from "../core/route.js";
import { byHealth, byUrgency } from "./catalog.js";
import { instanceHealth, isMaintenance, needsAttention, tally, WORST_FIRST, worst, worstOf } from "./health.js";
import { healthOfProblem, knownVerdicts, servicesBeyondChecks, startingServices } from "./problems.js";

/**
 * @typedef {import("./types.js").Check} Check
 * @typedef {import("./types.js").HealthSummary} HealthSummary
 * @typedef {import("./types.js").Problem} Problem
 * @typedef {import("./health.js").Health} Health
 * @typedef {{ node: string, id: string, health: Health, own: Check[], checks: Check[] }} Failing an instance;
 *   `own` are its failing checks and its sidecar's, `checks` also those of its node, the worst first
 * @typedef {{ name: string, kind: string, sidecarOf: string, tags: string[], nodes: string[], health: Health,
 *   tally: import("./health.js").Tally, failing: Failing[], upstreams: import("./types.js").Upstream[],
 *   isTroubled: boolean, problem?: Problem, text: string }} ServiceHealth troubled: it fails by a check of its own, has
 *   no usable instance, or has a `problem` that no check shows
 */

export const SUMMARY = "/v1/internal/ui/health-summary";

export class Fleet {
  /** @param {HealthSummary} summary @param {Problem[]} problems @param {import("./types.js").Standby[]} [standbys] */
  constructor(summary, problems, standbys = []) {
    const { Services, NodeChecks, SeesAllServices, SeesAllNodes, AllowsByDefault } = summary;
    this.problems = problems;
    this.standbys = new Set(standbys.map(({ Node, ServiceID }) => `${Node}\n${ServiceID}`));
    this.starting = startingServices(problems, summary);
    const Failing = summary.Failing.map((row) => ({ ...row, Checks: this.marked(row.Checks) }));
    this.allowsByDefault = AllowsByDefault;
    this.seesAllServices = SeesAllServices;
    this.seesAllNodes = SeesAllNodes;
    this.seesAll = SeesAllServices && SeesAllNodes;
    /** The failing checks of each node that has any. */
    this.nodeChecks = Map.groupBy([...NodeChecks].sort(byUrgency), (check) => check.Node);
    const failing = Map.groupBy(Failing, (row) => row.Service);
    this.all = Services.map((row) => serviceOf(row, failing.get(row.Name) ?? [], this.nodeChecks));
    /** The failing instances by node and ID. */
    this.failingAt = new Map(Failing.map((row) => [`${row.Node}\n${row.ID}`, row]));
    this.byName = new Map(this.all.map((service) => [service.name, service]));
    /** Without sidecars, which count for their services. */
    this.services = this.all.filter((service) => !service.sidecarOf);
    /** The registered and the missing services, with the problems that no check shows. */
    this.listed = withProblems(this.all, problems);
    this.troubled = this.listed.filter(countsAsTroubled).sort(byHealth);
    this.troubledNodes = [...this.nodeChecks.values()].filter((checks) =>
      needsAttention(instanceHealth(checks)),
    ).length;
  }

  /** Marks the checks of standbys, and of instances that are still starting. @param {Check[]} checks @returns {Check[]} */
  marked(checks) {
    return checks.map((check) => {
      if (check.Status === "passing" || isMaintenance(check)) return check;
      if (this.standbys.has(`${check.Node}\n${check.ServiceID}`)) return { ...check, isStandby: true };
      if (check.Status === "critical" && this.starting.has(check.ServiceName)) return { ...check, isStarting: true };
      return check;
    });
  }

  /**
   * The failing services that one depends on, the worst and then the nearest first, each with the services that lie between.
   * @param {string} name
   * @param {string[]} [direct] its upstreams, where they are known better than by what its proxies declare
   */
  failingUpstreams(name, direct = this.#upstreamsOf(name)) {
    /** @type {Map<string, string[]>} */
    const reached = new Map(direct.map((upstream) => [upstream, []]));
    reached.delete(name);
    for (const [from, through] of reached) {
      for (const next of this.#upstreamsOf(from))
        if (next !== name && !reached.has(next)) reached.set(next, [...through, from]);
    }
    const found = [...reached].flatMap(([other, through]) => {
      const service = this.byName.get(other);
      return service?.isTroubled ? [{ service, through }] : [];
    });
    return found.sort(
      (one, other) => WORST_FIRST.indexOf(one.service.health) - WORST_FIRST.indexOf(other.service.health),
    );
  }

  /** @param {string} name */
  #upstreamsOf(name) {
    return (this.byName.get(name)?.upstreams ?? []).filter(isLocal).map((upstream) => upstream.Name);
  }
}

/** Whether it needs attention. A sidecar counts for its service instead. @param {ServiceHealth} service */
export function countsAsTroubled(service) {
  return !service.sidecarOf && service.isTroubled;
}

/** Whether it is a service of the datacenter that is shown. @param {import("./types.js").Upstream} upstream */
export function isLocal({ Type, Datacenter }) {
  return Type === "service" && (!Datacenter || Datacenter === route().dc);
}

/**
 * The checks of an instance, and those of its sidecar that fail.
 * @param {Fleet} fleet
 * @param {string} node
 * @param {import("./types.js").Service} service
 * @param {Check[]} checks
 */
export function withSidecar(fleet, node, { ID }, checks) {
  const failing = fleet.failingAt.get(`${node}\n${ID}`)?.Checks ?? [];
  return [...fleet.marked(checks), ...failing.filter((check) => check.ServiceID !== ID)];
}

/** @type {WeakMap<HealthSummary, Fleet>} */
const made = new WeakMap();
const UNKNOWN = new Fleet(
  {
    Services: [],
    Failing: [],
    NodeChecks: [],
    SeesAllServices: true,
    SeesAllNodes: true,
    Writes: [],
    AllowsByDefault: true,
  },
  [],
);

/**
 * An empty one while there is no answer.
 * @param {import("../core/live.js").Live} source of SUMMARY
 */
export function fleetOf({ data }) {
  if (!data) return UNKNOWN;
  const { Problems: problems, Standbys } = knownVerdicts();
  const last = made.get(data);
  const fleet = last?.problems === problems ? last : new Fleet(data, problems, Standbys);
  made.set(data, fleet);
  return fleet;
}

/**
 * Adds the services that are gone, and marks the others whose problem no failing check shows.
 * @param {ServiceHealth[]} services @param {Problem[]} problems
 */
function withProblems(services, problems) {
  const byName = new Map(services.map((service) => [service.name, service]));
  for (const [name, problem] of servicesBeyondChecks(problems)) {
    const service = byName.get(name) ?? emptyService(name);
    const health = worst([service.health, healthOfProblem(problem)]);
    byName.set(name, { ...service, health, problem, isTroubled: true });
  }
  return [...byName.values()];
}

/** A service that has no instances. @param {string} name */
function emptyService(name) {
  return serviceOf({ Name: name, Nodes: [], Instances: 0 }, [], new Map());
}

/**
 * @param {import("./types.js").ServiceRow} row
 * @param {import("./types.js").FailingRow[]} rows
 * @param {Map<string, Check[]>} nodeChecks
 * @returns {ServiceHealth}
 */
function serviceOf({ Name, Kind = "", SidecarOf = "", Tags = [], Upstreams = [], Nodes, Instances }, rows, nodeChecks) {
  const failing = rows
    .map(({ Node, ID, Checks }) => {
      const own = Checks.filter((check) => !check.isStandby);
      const checks = [...own, ...(nodeChecks.get(Node) ?? [])].sort(byUrgency);
      return { node: Node, id: ID, own, checks, health: instanceHealth(checks) };
    })
    .filter((instance) => instance.checks.length)
    .sort((one, other) => WORST_FIRST.indexOf(one.health) - WORST_FIRST.indexOf(other.health));
  const counted = tally(failing.map((instance) => instance.health));
  counted.standby = rows.filter(
    ({ Node, Checks }) => !nodeChecks.has(Node) && instanceHealth(Checks) === "standby",
  ).length;
  counted.passing += Instances - failing.length - counted.standby;
  const isDown = counted.critical > 0 && counted.passing + counted.warning === 0;
  return {
    name: Name,
    kind: Kind,
    sidecarOf: SidecarOf,
    tags: Tags,
    nodes: Nodes,
    tally: counted,
    health: worstOf(counted),
    failing,
    isTroubled: isDown || failing.some((instance) => needsAttention(instance.health) && instance.own.length > 0),
    upstreams: Upstreams,
    text: [Name, ...Tags, ...Nodes].join(" ").toLowerCase(),
  };
}
