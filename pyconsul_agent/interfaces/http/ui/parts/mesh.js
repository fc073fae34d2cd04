/** Where a service stands in the mesh: what its proxies connect to, who connects to it, and what a gateway leads to. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { inWords } from "../model/health.js";
import { count } from "../model/words.js";
import { copyable } from "./copy.js";
import { notKnown } from "./states.js";

/**
 * @typedef {import("../model/mesh.js").Neighbor} Neighbor
 * @typedef {import("../model/types.js").ServiceSummary} ServiceSummary
 */

export const GATEWAYS = ["ingress-gateway", "terminating-gateway"];
export const DENIED = "denied by intentions";

/** A link where there is a page for it. @param {Neighbor} neighbor @param {string} tab */
export function neighborName({ name, service }, tab) {
  return service ? h("a", { href: to("services", name, tab) }, name) : h("b", null, name);
}

/** @param {string} title @param {Neighbor[]} all */
export function neighborsView(title, all) {
  const neighbors = all.filter((neighbor) => !neighbor.isPossible);
  if (!neighbors.length) return null;
  return h(
    "section",
    { "aria-labelledby": title, key: title },
    h("h2", { id: title }, title),
    h(
      "ul",
      { class: "lines" },
      neighbors.map((neighbor) =>
        h("li", { key: neighbor.key }, neighborName(neighbor, "instances"), neighborWord(neighbor)),
      ),
    ),
  );
}

/** @param {Neighbor} neighbor */
function neighborWord({ verdict, service, isAbsent, note }) {
  if (verdict === "denied") return h("span", { class: "word critical" }, DENIED);
  if (service) return h("span", { class: `word ${service.health}` }, inWords(service.tally));
  return h("span", { class: isAbsent ? "word critical" : "soft" }, note);
}

/** The services that a gateway leads to. @param {import("../core/live.js").Live} source */
export function behindView(source) {
  /** @type {ServiceSummary[] | undefined} */
  const services = source.data;
  return h(
    "section",
    { "aria-labelledby": "behind", key: "behind" },
    h("h2", { id: "behind" }, "Services behind it"),
    !services
      ? notKnown(source)
      : services.length
        ? h(
            "ul",
            { class: "lines" },
            services.map((service) =>
              h(
                "li",
                { key: service.Name },
                h("a", { href: to("services", service.Name, "instances") }, service.Name),
                h("span", { class: "soft" }, count(service.InstanceCount, "instance")),
                service.ChecksCritical > 0 &&
                  h("span", { class: "word critical" }, `${count(service.ChecksCritical, "check")} critical`),
                (service.GatewayConfig?.Addresses ?? []).map((address) =>
                  h("span", { key: address }, copyable(address, "the address at the gateway")),
                ),
              ),
            ),
          )
        : h("p", { class: "soft" }, "None. Add them to the gateway's config entry."),
  );
}
