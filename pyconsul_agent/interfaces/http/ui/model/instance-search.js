/** Finds instances by address, port, tag or ID. The agent leaves out those that the token may not read. */

/**
 * @typedef {import("./types.js").NodeDump} NodeDump
 * @typedef {{ node: string, service: import("./types.js").Service, address: string, terms: string[],
 *   checks: import("./types.js").Check[], isServing: boolean }} Entry `checks` are all of its node's
 */

/** All nodes with their instances. It is large, so it is requested last, unless a search looks like it needs it. */
export const NODE_DUMP = "/v1/internal/ui/nodes";

/** @param {string} search */
function wordsOf(search) {
  return search.toLowerCase().split(/\s+/).filter(Boolean);
}

/** Whether a search has what looks like a port, an IP address or one of these tags. @param {string} search @param {string[]} tags in lowercase */
export function mayMeanInstance(search, tags) {
  return wordsOf(search).some((word) => /^[\d.]+$|:/.test(word) || tags.some((tag) => tag.includes(word)));
}

/** @param {NodeDump[]} nodes @param {(instance: { Node: NodeDump, Service: import("./types.js").Service }) => string} addressOf @returns {Entry[]} */
export function searchEntries(nodes, addressOf) {
  return nodes.flatMap((Node) => {
    const failed = new Set(Node.Checks.filter((check) => check.Status === "critical").map((check) => check.ServiceID));
    return Node.Services.map((Service) => {
      const address = addressOf({ Node, Service });
      const terms = [address, Service.Address || Node.Address, String(Service.Port || ""), ...(Service.Tags ?? [])];
      return {
        node: Node.Node,
        service: Service,
        address,
        checks: Node.Checks,
        isServing: !failed.has("") && !failed.has(Service.ID),
        terms: terms.map((term) => term.toLowerCase()),
      };
    });
  });
}

/**
 * Returns the matches: exact ones first, and among equals those that serve. The names of the service and the node
 * narrow a search, but neither is enough alone.
 * @param {Entry[]} entries @param {string} search
 */
export function findInstances(entries, search) {
  const words = wordsOf(search);
  /** @type {Entry[][]} */
  const ranks = [[], [], [], []];
  for (const entry of entries) {
    const [name, id, node] = [entry.service.Service, entry.service.ID, entry.node].map((text) => text.toLowerCase());
    // Most IDs contain their service's name.
    const isInID = (/** @type {string} */ word) => id.includes(word) && !name.includes(word);
    const rest = words.filter((word) => !isInID(word) && !entry.terms.some((term) => term.includes(word)));
    if (!rest.every((word) => name.includes(word) || node.includes(word))) continue;
    const hasBothNames = rest.length > 1 && [name, node].every((text) => rest.some((word) => text.includes(word)));
    if (rest.length === words.length && !hasBothNames) continue;
    const isExact = words.some((word) => word === id || entry.terms.includes(word));
    ranks[(isExact ? 0 : 2) + (entry.isServing ? 0 : 1)].push(entry);
  }
  return ranks.flat();
}
