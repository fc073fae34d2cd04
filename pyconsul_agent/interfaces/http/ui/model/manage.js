/**
 * Taking instances and nodes out of service, or out of the catalog.
 *
 * An agent owns its services, and undoes changes that are made only in the catalog. So the request depends on the owner:
 * this agent, another agent (which the leader passes an order to), or nobody ("external", known from the catalog only).
 */

import { ask, put, Refusal, url } from "../core/api.js";
import { route } from "../core/route.js";
import { isHome } from "./self.js";

/**
 * @typedef {import("./types.js").Check} Check
 * @typedef {import("./types.js").Instance} Instance
 * @typedef {import("./self.js").Self} Self
 * @typedef {"own" | "elsewhere" | "far" | "external"} Owner "far": an agent in another datacenter
 */

const ROLE_META = "pyconsul-role";

/**
 * @param {string} node
 * @param {Check[]} checks
 * @param {Self | undefined} self
 * @returns {Owner}
 */
export function ownerOf(node, checks, self) {
  if (isHome(self) && node === self?.Config.NodeName) return "own";
  if (!checks.some((check) => check.CheckID === "serfHealth")) return "external";
  return isHome(self) ? "elsewhere" : "far";
}

/**
 * Whether another agent than this one owns it.
 * @param {Owner} owner
 */
export function hasAgent(owner) {
  return owner === "elsewhere" || owner === "far";
}

/**
 * The catalog looks for the datacenter in the body; `dc` in the address means nothing to it.
 * @param {"register" | "deregister"} action
 * @param {object} body
 */
function tellCatalog(action, body) {
  return put(`/v1/catalog/${action}`, { Datacenter: route().dc, ...body });
}

/**
 * The services and roles whose last healthy instance a drain would take, or undefined if they cannot be read.
 * @param {{ node: string, service?: string }} what
 * @returns {Promise<string[] | undefined>}
 */
export async function lastInstancesOf({ node, service }) {
  const isDrained = (/** @type {Instance} */ { Node, Service }) =>
    Node.Node === node && (!service || Service.ID === service);
  const strandedOf = async (/** @type {string} */ name) => {
    /** @type {Instance[]} */
    const instances = (await ask(url`/v1/health/service/${name}`)).data;
    const healthy = instances.filter(({ Checks }) => Checks.every((check) => check.Status !== "critical"));
    if (healthy.length > 0 && healthy.every(isDrained)) return [name];
    const byRole = Map.groupBy(healthy, ({ Service }) => Service.Meta?.[ROLE_META] ?? "");
    const lost = [...byRole].filter(([role, holders]) => role && holders.every(isDrained));
    return lost.map(([role]) => `${name} with the role ${role}`);
  };
  try {
    /** @type {import("./types.js").Service[]} */
    const local = (await ask(url`/v1/catalog/node-services/${node}`)).data?.Services ?? [];
    const drained = local.filter(({ ID, Kind }) => (service ? ID === service : Kind !== "connect-proxy"));
    const names = [...new Set(drained.map(({ Service }) => Service))];
    return (await Promise.all(names.map(strandedOf))).flat();
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return undefined;
  }
}

/**
 * In or out of maintenance: one service of a node, or without `service` the node with all that is on it.
 * @param {{ node: string, address: string, service?: string }} what
 * @param {Owner} owner
 * @param {boolean} isOn
 * @param {string} [reason]
 */
export async function setMaintenance({ node, address, service }, owner, isOn, reason = "") {
  if (owner === "own") {
    const path = service ? url`/v1/agent/service/maintenance/${service}` : "/v1/agent/maintenance";
    await put(`${path}?enable=${isOn}&reason=${encodeURIComponent(reason)}`);
    return;
  }
  if (hasAgent(owner)) {
    const query = new URLSearchParams({ node, enable: String(isOn), reason, ...(service ? { service } : {}) });
    await put(`/v1/operator/node/maintenance?${query}`);
    return;
  }
  const id = service ? `_service_maintenance:${service}` : "_node_maintenance";
  const check = {
    Node: node,
    CheckID: id,
    Name: `${service ? "Service" : "Node"} Maintenance Mode`,
    Notes: reason || "Taken out by hand",
    Status: "critical",
    ServiceID: service ?? "",
  };
  if (isOn) await tellCatalog("register", { Node: node, Address: address, SkipNodeUpdate: true, Check: check });
  else await tellCatalog("deregister", { Node: node, CheckID: id });
}

/**
 * @param {Instance} instance
 * @param {Owner} owner
 * @returns {Promise<string>} a note, for example that only the catalog was changed
 */
export async function deregister({ Node, Service }, owner) {
  if (hasAgent(owner))
    return (await put(url`/v1/operator/node/deregister?node=${Node.Node}&service=${Service.ID}`)).Note;
  if (owner === "own") await put(url`/v1/agent/service/deregister/${Service.ID}`);
  else await tellCatalog("deregister", { Node: Node.Node, ServiceID: Service.ID });
  return "";
}

/**
 * A node with an agent must be told to leave first, else its agent brings it back.
 * @param {string} node
 * @param {Owner} owner
 */
export async function removeNode(node, owner) {
  if (owner === "elsewhere") await put(`${url`/v1/agent/force-leave/${node}`}?prune`);
  await tellCatalog("deregister", { Node: node });
}
