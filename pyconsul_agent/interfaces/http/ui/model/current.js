/** Reads an object just before it is replaced or deleted, from the servers that will apply the write. */

import { ask, Refusal, REPLICATED } from "../core/api.js";
import { settings } from "../core/settings.js";
import { isEqual } from "./content.js";

/**
 * Resolves to the version of an object that a write would replace, or to null if there is none.
 * @param {string} path
 * @param {{ isLocal?: boolean, absences?: import("../core/api.js").Trouble[] }} [options] local: an object of this
 *   datacenter only; `absences` are the errors that mean that there is none
 * @returns {Promise<any>}
 */
export async function readCurrent(path, { isLocal = false, absences = ["missing"] } = {}) {
  const address = new URL(path, location.origin);
  const primary = REPLICATED.test(path) && !isLocal && (await primaryDatacenter());
  if (primary) address.searchParams.set("dc", primary);
  try {
    return (await ask(address.pathname + address.search, { isForWrite: true })).data;
  } catch (error) {
    if (error instanceof Refusal && absences.includes(error.trouble)) return null;
    throw error;
  }
}

/** The servers tell it only if they have ACLs. It is empty for the datacenter that is shown. */
export async function primaryDatacenter() {
  const replication = await readCurrent("/v1/acl/replication", { absences: ["off"] });
  return replication ? replication.SourceDatacenter : settings.primaryDatacenter;
}

/** Refuses to delete something other than what the person confirmed. @param {unknown} seen @param {unknown} current */
export function requireUnchanged(seen, current) {
  if (!isEqual(seen, current))
    throw new Refusal("refused", "It was just changed by another client, so it was not deleted.");
}
