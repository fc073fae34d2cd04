/** The difference between two texts, line by line. */

/** @typedef {{ kind: "same" | "removed" | "added", text: string, number: number }} Line `number` in its own text */

/** @typedef {{ added: boolean, removed: boolean, value: string[] }} Part of the result of `diffArrays` */

/** How long a comparison may block the page. */
const COMPARE_MS_MAX = 1000;

/**
 * Every line of both, in order, or null if they differ too much to be compared in time.
 * @param {string} before @param {string} after @returns {Line[] | null}
 */
export function diffLines(before, after) {
  const [old, fresh] = [before, after].map((text) => (text ? text.split("\n") : []));
  // `Diff` is npm's package `diff`, which index.html loads from diff.min.js.
  /** @type {Part[] | undefined} */
  const parts = /** @type {any} */ (globalThis).Diff.diffArrays(old, fresh, { timeout: COMPARE_MS_MAX });
  const counted = { old: 0, fresh: 0 };
  /** @param {Part} part @param {string} text @returns {Line} */
  const lineOf = ({ added, removed }, text) => {
    if (!added) counted.old += 1;
    if (removed) return { kind: "removed", text, number: counted.old };
    counted.fresh += 1;
    return { kind: added ? "added" : "same", text, number: counted.fresh };
  };
  return parts?.flatMap((part) => part.value.map((text) => lineOf(part, text))) ?? null;
}

/** How many items are equal at the start and, of the rest, at the end. @param {ArrayLike<string>} one @param {ArrayLike<string>} other */
export function commonEnds(one, other) {
  const most = Math.min(one.length, other.length);
  let [head, tail] = [0, 0];
  while (head < most && one[head] === other[head]) head += 1;
  while (head + tail < most && one[one.length - 1 - tail] === other[other.length - 1 - tail]) tail += 1;
  return { head, tail };
}
