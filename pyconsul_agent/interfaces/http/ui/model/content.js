/** The content of stored objects: how it is compared, merged, and written as lines for a diff. */

/** Returns an object without what the servers derive, and without a token's secret. @param {any} stored */
export function contentOf({ CreateIndex, ModifyIndex, Hash, Warnings, SecretID, ...content }) {
  return content;
}

/** @param {unknown} value */
function isObject(value) {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Compares JSON values, ignoring the order of fields. @param {any} one @param {any} other @returns {boolean} */
export function isEqual(one, other) {
  const versions = [one, other];
  if (!versions.every(isObject) && !versions.every(Array.isArray)) return one === other;
  return Object.keys({ ...one, ...other }).every((name) => isEqual(one[name], other[name]));
}

/** Whether it is a list of policies or roles. The API omits an empty one. @param {any} list */
function areLinks(list = []) {
  return Array.isArray(list) && list.every((link) => link?.ID);
}

/**
 * Applies the changes from `base` to `mine` to `theirs`. Where both changed the same field, `mine` wins.
 * @param {any} base @param {any} mine @param {any} theirs
 * @returns {any}
 */
export function merged(base, mine, theirs) {
  if (isEqual(base, mine)) return theirs;
  if (isObject(mine) && isObject(theirs ?? base)) {
    const names = Object.keys({ ...theirs, ...mine });
    return Object.fromEntries(names.map((name) => [name, merged(base?.[name], mine[name], theirs?.[name])]));
  }
  return [base, mine, theirs].every(areLinks) ? mergedLinks(base, mine, theirs) : mine;
}

/** @param {any[]} base @param {any[]} mine @param {any[]} theirs */
function mergedLinks(base = [], mine = [], theirs = []) {
  const [inBase, inMine, inTheirs] = [base, mine, theirs].map((links) => new Set(links.map(({ ID }) => ID)));
  const kept = theirs.filter(({ ID }) => inMine.has(ID) || !inBase.has(ID));
  const added = mine.filter(({ ID }) => !inBase.has(ID) && !inTheirs.has(ID));
  return [...kept, ...added];
}

/** Returns a text of only those fields that differ from `other`. @param {any} content @param {any} other */
export function differingFields(content, other) {
  const names = Object.keys(content ?? {}).filter((name) => !isEqual(content[name], other?.[name]));
  const lines = names.sort().flatMap((name) => linesOf(name, content[name]));
  return lines.join("\n");
}

/** @param {string} path @param {any} value @returns {string[]} */
function linesOf(path, value) {
  if (value === undefined || value === null) return [];
  if (areLinks(value)) return value.map((/** @type {any} */ link) => `${path}: ${link.Name}`);
  if (typeof value === "object") return Object.keys(value).flatMap((name) => linesOf(`${path}.${name}`, value[name]));
  return String(value).includes("\n") ? [`${path}:`, value] : [`${path}: ${value}`];
}
