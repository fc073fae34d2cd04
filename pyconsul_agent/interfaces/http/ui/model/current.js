/** Reads an object just before it is replaced or deleted, from the servers that will apply the write. */

import { ask, Refusal } from "../core/api.js";
import { isEqual } from "./content.js";

/**
 * Resolves to the leader's version of an object, or to null if there is none.
 * @param {string} path
 * @param {import("../core/api.js").Trouble[]} [absences] the errors that mean that there is none
 */
export async function readCurrent(path, absences = ["missing"]) {
  try {
    return (await ask(path, { isForWrite: true })).data;
  } catch (error) {
    if (error instanceof Refusal && absences.includes(error.trouble)) return null;
    throw error;
  }
}

/** Reads an object that is written in the primary datacenter, because a replica may lag behind. @param {string} path */
export async function readAtPrimary(path) {
  const replication = await readCurrent("/v1/acl/replication", ["off"]);
  const address = new URL(path, location.origin);
  if (replication?.SourceDatacenter) address.searchParams.set("dc", replication.SourceDatacenter);
  return readCurrent(address.pathname + address.search);
}

/** Refuses to delete something other than what the person confirmed. @param {unknown} seen @param {unknown} current */
export function requireUnchanged(seen, current) {
  if (!isEqual(seen, current))
    throw new Refusal("refused", "It was just changed by another client, so it was not deleted.");
}
