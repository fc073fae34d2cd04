/** The checks that no agent runs. They keep their last status, which therefore proves nothing. */

import { live } from "../core/live.js";
import { memo } from "../core/page.js";

/**
 * @typedef {import("./types.js").Run} Run
 * @typedef {Set<string> | null} Unattended the node and the service ID of each such check; null if that is not known
 */

const PATH = `/v1/health/external?filter=${encodeURIComponent('State == "unattended"')}`;
/** @type {Unattended} */
const NONE = new Set();

const source = () => live(PATH, { every: 15_000, ignoresIndex: true });
const encoded = memo((/** @type {Run[]} */ runs) => JSON.stringify(runs.map((run) => `${run.Node}\n${run.ServiceID}`)));
const decoded = memo((/** @type {string} */ text) => new Set(JSON.parse(text)));

/**
 * Keeps `knownUnattended` up to date, from the time when the summary has an instance that depends on it.
 * @param {import("../core/page.js").Page} page @param {import("../core/live.js").Live} summary @param {() => void} onChange
 */
export function watchUnattended(page, summary, onChange) {
  let isWatched = false;
  const follow = () => {
    if (isWatched || !summary.data?.External?.length) return;
    isWatched = true;
    page.onStop(source().listen(onChange));
  };
  page.onStop(summary.listen(follow));
  follow();
}

/** The result stays the same object until it changes. @returns {Unattended} */
export function knownUnattended() {
  const { data, error } = source();
  // Consul's servers do not know who runs checks. Their status is taken as it is, as in Consul's own interface.
  if (error?.trouble === "absent") return NONE;
  return data ? decoded(encoded(data)) : null;
}
