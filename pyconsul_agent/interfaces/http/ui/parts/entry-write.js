/** Writes a config entry, without silently removing the IDs and metadata of the intentions in it. */

import { put, Refusal, url } from "../core/api.js";
import { h } from "../core/view.js";
import { contentOf, isEqual } from "../model/content.js";
import { readCurrent } from "../model/current.js";
import { fitsIDs, hasIDs, storeByID, withoutIDs } from "../model/intentions.js";
import { confirmed } from "./dialog.js";

/**
 * Resolves to false if the entry is no longer `current`, and so was not written.
 * @param {any} entry @param {any} current null if there is none
 * @returns {Promise<boolean>}
 */
export async function storeEntry(entry, current) {
  const write = (/** @type {object} */ body) => put(`/v1/config?cas=${current?.ModifyIndex ?? 0}`, body);
  if (entry.Kind !== "service-intentions" || !(hasIDs(entry) || hasIDs(current))) return write(entry);
  if (fitsIDs(entry, current)) {
    // Writes by ID have no check-and-set.
    const latest = await readCurrent(url`/v1/config/service-intentions/${entry.Name}`);
    if (!isEqual(current && contentOf(current), latest && contentOf(latest))) return false;
    await storeByID(entry, current?.Sources ?? []);
    return true;
  }
  const isSure = await confirmed({
    title: `Remove the IDs and metadata of the intentions to ${entry.Name}?`,
    text: h(
      "p",
      null,
      "They were created by ID, and this change can be stored only as a config entry. They stay in effect, but programs that use their IDs no longer find them.",
    ),
    action: "Store it without them",
  });
  if (!isSure) throw new Refusal("refused", "Nothing was stored.");
  return write(withoutIDs(entry));
}
