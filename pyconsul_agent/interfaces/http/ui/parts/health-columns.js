/**
 * Instances as columns: one that passes stands, one with a warning is cracked, a critical one is a crossed-out block,
 * one in maintenance is only an outline, an unknown one is dotted, and a standby is half as high.
 * The shape says it without the color.
 */

import { h } from "../core/view.js";
import { inWords, total, worstOf } from "../model/health.js";

/** @typedef {import("../model/health.js").Tally} Tally */

const HEIGHT = 16;
const THICK = 3;
const GAP = 3;
/** The width of a critical one: trouble takes more room than health. */
const BLOCK = 14;
const COLUMNS_MAX = 18;

/**
 * @param {Tally} tally
 * @param {{ isQuiet?: boolean, size?: number }} [options] quiet: the words stand beside it already
 */
export function healthColumns(tally, { isQuiet = false, size = 1 } = {}) {
  const counts = scaled(tally);
  let x = 0;
  const paths = { critical: "", cross: "", warning: "", maintenance: "", unknown: "", passing: "", standby: "" };
  for (let column = 0; column < counts.critical; column += 1, x += BLOCK + GAP) {
    paths.critical += `M${x} 0h${BLOCK}v${HEIGHT}h-${BLOCK}z`;
    paths.cross += `M${x + 4} 5l6 6m0-6l-6 6`;
  }
  for (let column = 0; column < counts.warning; column += 1, x += THICK + GAP + 1)
    paths.warning += `M${x + 1} 0h${THICK}v5l-${THICK} 2zM${x} 9.5l${THICK}-2V${HEIGHT}h-${THICK}z`;
  for (let column = 0; column < counts.maintenance; column += 1, x += THICK + GAP)
    paths.maintenance += `M${x + 0.5} .5h${THICK - 1}v${HEIGHT - 1}h-${THICK - 1}z`;
  for (let column = 0; column < counts.unknown; column += 1, x += THICK + GAP)
    paths.unknown += [0, 6.5, 13].map((y) => `M${x} ${y}h${THICK}v${THICK}h-${THICK}z`).join("");
  for (let column = 0; column < counts.passing; column += 1, x += THICK + GAP)
    paths.passing += `M${x} 0h${THICK}v${HEIGHT}h-${THICK}z`;
  for (let column = 0; column < counts.standby; column += 1, x += THICK + GAP)
    paths.standby += `M${x} ${HEIGHT / 2}h${THICK}v${HEIGHT / 2}h-${THICK}z`;
  const width = Math.max(THICK, x - GAP);
  const label = isQuiet ? { "aria-hidden": "true" } : { role: "img", "aria-label": inWords(tally) };
  return h(
    "svg",
    {
      class: "health-columns",
      preserveAspectRatio: "xMinYMid",
      viewBox: `0 0 ${width} ${HEIGHT}`,
      width: width * size,
      height: HEIGHT * size,
      ...label,
    },
    Object.entries(paths).map(([health, d]) => d && h("path", { key: health, class: health, d })),
  );
}

/** The columns with their words. @param {Tally} tally */
export function healthLine(tally) {
  return h(
    "span",
    { class: "health-line" },
    healthColumns(tally, { isQuiet: true }),
    h("span", { class: `word ${worstOf(tally)}` }, inWords(tally)),
  );
}

/**
 * Above a certain number a column stands for several instances, but trouble never rounds to nothing.
 * @param {Tally} tally
 * @returns {Tally}
 */
function scaled(tally) {
  const all = total(tally) + tally.standby;
  if (all <= COLUMNS_MAX) return tally;
  const part = (/** @type {number} */ count) => (count ? Math.max(1, Math.round((count / all) * COLUMNS_MAX)) : 0);
  return {
    critical: part(tally.critical),
    warning: part(tally.warning),
    maintenance: part(tally.maintenance),
    unknown: part(tally.unknown),
    passing: part(tally.passing),
    standby: part(tally.standby),
  };
}
