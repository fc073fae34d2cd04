/** Which page an address means. */

import { settings } from "../core/settings.js";
import { overviewPage } from "./overview.js";
import { servicesPage } from "./services.js";
import { servicePage } from "./service.js";
import { nodesPage } from "./nodes.js";
import { nodePage } from "./node.js";
import { keysPage } from "./keys.js";
import { accessPage } from "./access.js";
import { authMethodPage } from "./auth-method.js";
import { configPage } from "./config.js";
import { configEntryPage } from "./config-entry.js";
import { gatewaysPage } from "./gateways.js";
import { historyPage } from "./history.js";
import { intentionsPage } from "./intentions.js";
import { machinesPage } from "./machines.js";
import { importedServicePage, peerPage } from "./peer.js";
import { peersPage } from "./peers.js";
import { policyPage } from "./policy.js";
import { queriesPage } from "./queries.js";
import { queryPage } from "./query.js";
import { rolePage } from "./role.js";
import { tokenPage } from "./token.js";
import { unknownPage } from "./unknown.js";

/**
 * @typedef {import("../core/route.js").Route} Route
 * @typedef {import("../core/page.js").PageMaker} PageMaker
 */

/** @type {Record<string, PageMaker>} */
const ACCESS = {
  tokens: tokenPage,
  policies: policyPage,
  roles: rolePage,
  "auth-methods": authMethodPage,
};

/**
 * The page, and a name that stays the same while one moves about within it.
 * @param {Route} route
 * @returns {{ maker: PageMaker, name: string }}
 */
export function pageMaker({ dc, section, rest }) {
  const [first = "", second = ""] = rest;
  const named = (/** @type {PageMaker} */ maker, /** @type {string[]} */ ...parts) => ({
    maker,
    name: [dc, section, ...parts].join("/"),
  });
  switch (section) {
    case "overview":
      return named(overviewPage);
    case "services":
      return first ? named(servicePage, first, second) : named(servicesPage);
    case "nodes":
      return first ? named(nodePage, first) : named(nodesPage);
    case "machines":
      return named(settings.isEnrolled ? machinesPage : unknownPage);
    case "peers":
      if (second) return named(importedServicePage, first, second);
      return first ? named(peerPage, first) : named(peersPage);
    case "kv":
      return named(keysPage);
    case "intentions":
      return named(intentionsPage);
    case "gateways":
      return named(gatewaysPage);
    case "config":
      return first ? named(configEntryPage, first, second) : named(configPage);
    case "queries":
      return first ? named(queryPage, first) : named(queriesPage);
    case "history":
      return named(historyPage);
    case "acls":
      return second ? named(ACCESS[first] ?? unknownPage, first, second) : named(accessPage, first);
    default:
      return named(unknownPage, first, second);
  }
}
