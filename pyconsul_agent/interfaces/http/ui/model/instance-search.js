/** Finds instances by address, port, tag or ID. The agent leaves out those that the token may not read. */

/**
 * @typedef {import("./types.js").NodeDump} NodeDump
 * @typedef {{ node: string, service: import("./types.js").Service, address: string, terms: string[],
 *   checks: import("./types.js").Check[] }} Entry `checks` are all of its node's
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
  return nodes.flatMap((Node) =>
    Node.Services.map((Service) => {
      const address = addressOf({ Node, Service });
      const terms = [address, Service.Address || Node.Address, String(Service.Port || ""), ...(Service.Tags ?? [])];
      return {
        node: Node.Node,
        service: Service,
        address,
        checks: Node.Checks,
        terms: terms.map((term) => term.toLowerCase()),
      };
    }),
  );
}

/**
 * Returns the matches, exact ones first. The service's name narrows a search, but is not enough alone.
 * @param {Entry[]} entries @param {string} search
 */
export function findInstances(entries, search) {
  const words = wordsOf(search);
  const exact = [];
  const others = [];
  for (const entry of entries) {
    const [name, id] = [entry.service.Service.toLowerCase(), entry.service.ID.toLowerCase()];
    // Most IDs contain their service's name.
    const isInID = (/** @type {string} */ word) => id.includes(word) && !name.includes(word);
    const rest = words.filter((word) => !isInID(word) && !entry.terms.some((term) => term.includes(word)));
    if (rest.length === words.length) continue;
    if (!rest.every((word) => name.includes(word))) continue;
    if (words.some((word) => word === id || entry.terms.includes(word))) exact.push(entry);
    else others.push(entry);
  }
  return [...exact, ...others];
}
