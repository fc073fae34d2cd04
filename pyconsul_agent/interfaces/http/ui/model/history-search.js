/** Finds changes by name, author and text. The journal has no such filter, so the page reads it backwards. */

import { Page } from "../core/page.js";
import { actorName } from "./actors.js";
import { matcher } from "./catalog.js";
import { changesPath, rowsOf } from "./journal.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {import("./journal.js").Row} Row
 * @typedef {{ rows: Row[], searched: number, before: number, isLoading: boolean, failed?: Live }} Found the oldest
 *   first; `before` is where a further search continues, or 0 at the start of the journal
 */

const ROWS_PER_READ = 1000;
const READS_MAX = 10;
const ID_CHARS_MIN = 8;
const WHOLE_ID = /^\s*[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\s*$/i;
const EVERY = { every: 60_000 };
const SEARCHED = /** @type {const} */ ([
  "Key",
  "Node",
  "ServiceName",
  "ServiceID",
  "CheckID",
  "Type",
  "Name",
  "Output",
  "Status",
]);

/** @type {WeakMap<Row, string>} */
const texts = new WeakMap();

/** Cuts a UUID to the beginning that finds it. It may be a secret, and a search is part of the address. @param {string} search */
export function withoutSecret(search) {
  return WHOLE_ID.test(search) ? search.trim().slice(0, ID_CHARS_MIN) : search;
}

/**
 * @param {Page} page @param {Parameters<typeof changesPath>[0]} filters
 * @returns {{ latest: Live, find: (search: string, enough: number) => Found }}
 */
export function watchSearch(page, filters) {
  const pathOf = (/** @type {object} */ more) =>
    changesPath({ ...filters, newest: true, limit: ROWS_PER_READ, ...more });
  const latest = page.watch(pathOf({}), EVERY);
  /** Each begins where the one before ends, so all are replaced when the first has news. @type {Live[]} */
  let earlier = [];
  let owner = new Page(page.route, page.redraw);
  page.onStop(() => owner.stop());
  page.onStop(
    latest.listen(() => {
      owner.stop();
      [earlier, owner] = [[], new Page(page.route, page.redraw)];
    }),
  );

  /** @param {string} search @param {number} enough @returns {Found} */
  function find(search, enough) {
    const hasWords = matcher(search);
    // A short word such as "db" is part of many random IDs, so those match only by a long beginning.
    const isID = (/** @type {string | undefined} */ id) => search.length >= ID_CHARS_MIN && id?.startsWith(search);
    const fits = (/** @type {Row} */ row) => hasWords({ text: textOf(row) }) || isID(row.ID) || isID(row.Actor);
    /** @type {Found} */
    const found = { rows: [], searched: 0, before: 0, isLoading: false };
    for (let read = 0, source = latest; ; read += 1) {
      const answer = rowsOf(source);
      if (!answer) return { ...found, isLoading: source.isLoading, failed: source.error ? source : undefined };
      const { rows, before } = withoutCutCommit(answer);
      found.rows.unshift(...rows.filter(fits));
      found.searched += rows.length;
      found.before = before;
      if (!before || found.rows.length >= enough || read + 1 === READS_MAX) return found;
      source = earlier[read] ??= owner.watch(pathOf({ before }), EVERY);
    }
  }
  return { latest, find };
}

/** The next read begins with the commit that was cut, unless that commit fills an answer. @param {import("./journal.js").Rows} answer */
function withoutCutCommit({ all, isCut }) {
  if (!isCut || !all.length) return { rows: all, before: 0 };
  const cut = all[0].Index;
  const whole = all.filter((row) => row.Index !== cut);
  return whole.length ? { rows: whole, before: cut + 1 } : { rows: all, before: cut };
}

/** @param {Row} row */
function textOf(row) {
  if (!texts.has(row)) {
    const fields = (row.Fields ?? []).flatMap(({ Name, Old, New }) => [Name, JSON.stringify(Old), JSON.stringify(New)]);
    texts.set(row, [...SEARCHED.map((name) => row[name]), ...fields].join(" ").toLowerCase());
  }
  // A token's name arrives later than its changes.
  return `${texts.get(row)} ${actorName(row.Actor).toLowerCase()}`;
}
