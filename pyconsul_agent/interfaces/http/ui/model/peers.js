/** Peerings with other clusters. */

/**
 * @typedef {object} StreamStatus
 * @property {string[] | null} [ImportedServices]
 * @property {string[] | null} [ExportedServices]
 * @property {string} [Cause] why the peering is not active, or what fails although it is
 * @property {string} [Since] when the leader first saw the current state
 *
 * @typedef {object} Peering
 * @property {string} Name
 * @property {string} State
 * @property {StreamStatus} [StreamStatus]
 */

export const PEERINGS = "/v1/peerings";

/** The state is not stored, so it changes without a new index. @param {import("../core/page.js").Page} page */
export function watchPeerings(page) {
  return page.watch(PEERINGS, { every: 3000, ignoresIndex: true });
}

/** @param {import("../core/live.js").Live} peerings @param {string} name @returns {Peering | undefined} */
export function peeringNamed(peerings, name) {
  return peerings.data?.find((/** @type {Peering} */ peering) => peering.Name.toLowerCase() === name.toLowerCase());
}

/** @param {Peering} peering */
export function importsOf(peering) {
  return peering.StreamStatus?.ImportedServices ?? [];
}

/** @param {Peering} peering */
export function exportsOf(peering) {
  return peering.StreamStatus?.ExportedServices ?? [];
}
