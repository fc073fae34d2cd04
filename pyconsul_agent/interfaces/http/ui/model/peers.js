/** Peerings with other clusters. */

import { put, Refusal } from "../core/api.js";
import { route } from "../core/route.js";
import { contentOf } from "./content.js";
import { primaryDatacenter, readCurrent } from "./current.js";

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
 *
 * @typedef {{ Name: string, Consumers?: { Peer?: string }[] }} Export a service, or * for all, and who gets it
 * @typedef {{ Services?: Export[], ModifyIndex?: number }} Exports the config entry
 */

export const PEERINGS = "/v1/peerings";
/** It names peers, so an export outlives its peering, and applies to the next one of that name. */
export const EXPORTS = "/v1/config/exported-services/default";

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

/** @param {import("../core/page.js").Page} page */
export function watchExports(page) {
  return page.watch(EXPORTS, { every: 10_000 });
}

/**
 * The services that an active peering sends, or that another one will send. Undefined if that is not known.
 * @param {Peering} peering @param {import("../core/live.js").Live} exports
 */
export function exportsOf(peering, { data }) {
  if (peering.State === "ACTIVE") return peering.StreamStatus?.ExportedServices ?? [];
  return data === undefined ? undefined : exportedTo(peering.Name, data);
}

/** @param {string} peer @param {Exports | null} entry */
export function exportedTo(peer, entry) {
  const isPeer = (/** @type {{ Peer?: string }} */ { Peer }) => Peer?.toLowerCase() === peer.toLowerCase();
  return (entry?.Services ?? []).filter(({ Consumers }) => Consumers?.some(isPeer)).map(({ Name }) => Name);
}

/** A secondary datacenter's write would export the primary's services, and the entry is not replicated back. */
export async function refuseExportsInSecondary() {
  const primary = await primaryDatacenter();
  if (primary && primary !== route().dc)
    throw new Refusal("refused", `Only the primary datacenter ${primary} can export services, so nothing was stored.`);
}

/** Adds one export to the entry, and keeps the others. @param {string} peer @param {string} service */
export async function addExport(peer, service) {
  await refuseExportsInSecondary();
  /** @type {Exports | null} */
  const current = await readCurrent(EXPORTS);
  if (exportedTo(peer, current).includes(service)) return;
  const all = current?.Services ?? [];
  const known = all.find(({ Name }) => Name === service);
  const changed = { ...known, Name: service, Consumers: [...(known?.Consumers ?? []), { Peer: peer }] };
  const Services = known ? all.with(all.indexOf(known), changed) : [...all, changed];
  const entry = { Kind: "exported-services", Name: "default", ...contentOf(current ?? {}), Services };
  if (!(await put(`/v1/config?cas=${current?.ModifyIndex ?? 0}`, entry)))
    throw new Refusal("refused", "The exports were just changed by another client, so nothing was stored.");
}
