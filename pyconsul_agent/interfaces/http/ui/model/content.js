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
  if (isEqual(base, theirs)) return mine;
  if (isObject(mine) && isObject(theirs ?? base)) {
    const names = Object.keys({ ...theirs, ...mine });
    return Object.fromEntries(names.map((name) => [name, merged(base?.[name], mine[name], theirs?.[name])]));
  }
  if ([base, mine, theirs].every(areNamed)) return mergedByName(base, mine, theirs);
  // Lists of texts are not merged: two removals could leave an empty one, which often means "all".
  const areObjects = (/** @type {unknown} */ list) => Array.isArray(list) && list.every(isObject);
  return [base, mine, theirs].every(areObjects) ? mergedByPlace(base, mine, theirs) : mine;
}

/**
 * Merges lists whose items have no names, such as routes. Each item stays whole, and `mine` wins where changes overlap.
 * @param {any[]} base @param {any[]} mine @param {any[]} theirs
 */
function mergedByPlace(base, mine, theirs) {
  const isInPlace = (/** @type {any[]} */ list) =>
    list.length === base.length &&
    list.every((item, at) => isEqual(item, base[at]) || !base.some((other) => isEqual(item, other)));
  if (isInPlace(mine) && isInPlace(theirs))
    return base.map((item, at) => (isEqual(item, mine[at]) ? theirs[at] : mine[at]));
  const [one, other] = [theirs, mine].map((list) => changedPart(base, list));
  const [first, second] = one.end <= other.start ? [one, other] : [other, one];
  if (first.end > second.start) return mine;
  const added = second.items.filter((item) => !first.items.some((earlier) => isEqual(item, earlier)));
  const between = base.slice(first.end, second.start);
  return [...base.slice(0, first.start), ...first.items, ...between, ...added, ...base.slice(second.end)];
}

/** The range of `base` that `list` replaces, and the items that it has there. @param {any[]} base @param {any[]} list */
function changedPart(base, list) {
  const most = Math.min(base.length, list.length);
  let [start, tail] = [0, 0];
  while (start < most && isEqual(base[start], list[start])) start += 1;
  while (start + tail < most && isEqual(base.at(-1 - tail), list.at(-1 - tail))) tail += 1;
  return { start, end: base.length - tail, items: list.slice(start, list.length - tail) };
}

/** Identifies an item of a list, such as a policy, an identity or an intention's source. @param {any} item */
function nameOf(item) {
  const name = item?.ID ?? item?.Name ?? item?.ServiceName ?? item?.NodeName;
  return name && `${item.Peer ?? ""}/${name}`;
}

/** Whether each item of a list has a name of its own. @param {any} list */
function areNamed(list = []) {
  return Array.isArray(list) && new Set(list.map(nameOf).filter(Boolean)).size === list.length;
}

/** @param {any[]} base @param {any[]} mine @param {any[]} theirs */
function mergedByName(base = [], mine = [], theirs = []) {
  const versions = [base, mine, theirs].map((list) => new Map(list.map((item) => [nameOf(item), item])));
  const names = new Set([...theirs, ...mine].map(nameOf));
  const items = [...names].map((name) => {
    const [inBase, inMine, inTheirs] = versions.map((version) => version.get(name));
    if (inMine && inTheirs) return merged(inBase, inMine, inTheirs);
    return isEqual(inBase, inMine) ? inTheirs : inMine;
  });
  return items.filter(Boolean);
}

/** Returns the names of the differing fields that are texts of several lines. @param {any} one @param {any} other */
export function differingTexts(one, other) {
  return Object.keys({ ...one, ...other }).filter((name) => {
    const values = [one?.[name] ?? "", other?.[name] ?? ""];
    const areTexts = values.every((value) => typeof value === "string");
    return areTexts && values[0] !== values[1] && values.some((text) => text.includes("\n"));
  });
}

/** Returns a text of the remaining fields that differ from `other`. @param {any} content @param {any} other */
export function differingFields(content, other) {
  const texts = differingTexts(content, other);
  const names = Object.keys(content ?? {}).filter(
    (name) => !texts.includes(name) && !isEqual(content[name], other?.[name]),
  );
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
