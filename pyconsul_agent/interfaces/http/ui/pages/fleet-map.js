/** Every service as a group of columns with its name, the worst first. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { byHealth } from "../model/catalog.js";
import { inWords, needsAttention, tally } from "../model/health.js";
import { count, shortID } from "../model/words.js";
import { healthColumns } from "../parts/health-columns.js";

/** @typedef {import("../model/fleet.js").ServiceHealth} ServiceHealth */

const SERVICES_MAX = 72;

/**
 * Kept out of the way of keyboards and screen readers: the lists say the same.
 * @param {ServiceHealth[]} all
 */
export function fleetMap(all) {
  const sorted = all.toSorted(
    (one, other) => Number(other.isTroubled) - Number(one.isTroubled) || byHealth(one, other),
  );
  const rest = sorted.slice(SERVICES_MAX);
  const more = rest[0]?.health === "passing" ? "more healthy service" : "more service";
  return h(
    "figure",
    { class: "fleet", key: "fleet", "aria-hidden": "true" },
    h("div", null, sorted.slice(0, SERVICES_MAX).map(tile)),
    h("figcaption", null, legend(all), rest.length > 0 && h("span", null, `${count(rest.length, more)} not drawn`)),
  );
}

/** @param {ServiceHealth} service */
function tile({ name, health, isTroubled, tally: counted, failing }) {
  const instances = failing
    .slice(0, 8)
    .map((instance) => `${shortID(instance.id)} on ${instance.node}: ${instance.health}`);
  return h(
    "a",
    {
      key: name,
      // The columns show an instance that its node takes down; the color of the tile is for what needs attention.
      class: isTroubled || !needsAttention(health) ? health : null,
      tabindex: "-1",
      href: to("services", name, "instances"),
      title: [`${name}: ${inWords(counted)}`, ...instances].join("\n"),
    },
    healthColumns(counted, { isQuiet: true }),
    h("span", null, name),
  );
}

/** @param {ServiceHealth[]} all */
function legend(all) {
  const rare = /** @type {const} */ (["unknown", "standby"]).filter((health) =>
    all.some((service) => service.tally[health]),
  );
  return [
    "Each column is an instance: ",
    ...[
      ["critical", "critical"],
      ["warning", "warning"],
      ["maintenance", "in maintenance"],
      ["passing", "healthy"],
      ...rare.map((health) => [health, health]),
    ].map(([health, word]) =>
      h(
        "span",
        { class: "legend", key: health },
        healthColumns(tally([/** @type {any} */ (health)]), { isQuiet: true, size: 0.75 }),
        word,
      ),
    ),
  ];
}
