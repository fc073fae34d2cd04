/** The agent that serves this page. It may keep to itself who it is; then we take the usual for granted. */

import { route } from "../core/route.js";

/** @typedef {{ Config: { NodeName: string, Datacenter: string }, DebugConfig?: { DNSDomain?: string } }} Self */

export const SELF = "/v1/agent/self";

/**
 * Whether the page shows the agent's own datacenter.
 * @param {Self | undefined} self
 */
export function isHome(self) {
  return !self || self.Config.Datacenter === route().dc;
}

/**
 * Where DNS names end: "consul" unless it is configured.
 * @param {Self | undefined} self
 */
export function domainOf(self) {
  return self?.DebugConfig?.DNSDomain?.replace(/\.$/, "") || "consul";
}
