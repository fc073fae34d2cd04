/** How clients find a service: names and a line to copy. */

import { url } from "../core/api.js";
import { route } from "../core/route.js";
import { token } from "../core/token.js";
import { h } from "../core/view.js";
import { domainOf, isHome } from "../model/self.js";
import { copyable } from "./copy.js";

const TAGS_MAX = 12;
/** Tags that can be part of a host name. Others carry settings, such as Traefik's rules. */
const DNS_TAG = /^[\w-]{1,63}(\.[\w-]{1,63})*$/;

/**
 * @param {string} name
 * @param {string[][]} tagLists of each instance
 * @param {import("../model/self.js").Self | undefined} self
 * @param {boolean} hasIngress whether an ingress gateway offers it
 */
export function reachView(name, tagLists, self, hasIngress) {
  const { dc } = route();
  const tags = [...new Set(tagLists.flat())].filter((tag) => DNS_TAG.test(tag)).sort();
  const together = tagLists
    .map((list) => list.filter((tag) => /^[\w-]+$/.test(tag)).slice(0, 2))
    .find((list) => list.length > 1);
  const domain = domainOf(self);
  // Elsewhere the short name would mean the service of the same name at home.
  const end = isHome(self) ? `service.${domain}` : `service.${dc}.${domain}`;
  return h(
    "section",
    { "aria-labelledby": "reach" },
    h("h2", { id: "reach" }, "Addresses"),
    h(
      "dl",
      { class: "stack" },
      h("dt", null, "By DNS"),
      h("dd", null, copyable(`${name}.${end}`, "the DNS name")),
      isHome(self) && [
        h("dt", null, "From another datacenter"),
        h("dd", null, copyable(`${name}.service.${dc}.${domain}`, "the DNS name with its datacenter")),
      ],
      isHome(self) && [
        h("dt", null, "The nearest first, with failover"),
        h("dd", null, copyable(`${name}.nearest.${domain}`, "the DNS name of the nearest instances")),
        h("dt", null, "On the queried agent's node"),
        h("dd", null, copyable(`${name}.local.${domain}`, "the DNS name of the local instances")),
      ],
      hasIngress && [
        h("dt", null, "Through an ingress gateway"),
        h("dd", null, copyable(`${name}.ingress.${dc}.${domain}`, "the DNS name of its ingress gateways")),
      ],
      tags.length > 0 && [
        h("dt", null, "By tag"),
        tags
          .slice(0, TAGS_MAX)
          .map((tag) => h("dd", { key: tag }, copyable(`${tag}.${name}.${end}`, "the DNS name with its tag"))),
        tags.length > TAGS_MAX && h("dd", { class: "soft" }, `and ${tags.length - TAGS_MAX} more`),
      ],
      together && [
        h("dt", null, "By several tags"),
        h(
          "dd",
          null,
          copyable(
            `${together.join(".")}.${name}.${end.replace("service", "tagged")}`,
            "the DNS name with several tags",
          ),
        ),
      ],
      h("dt", null, "Healthy instances via HTTP"),
      h("dd", null, copyable(curlLine(name, dc), "the curl command")),
    ),
    !self &&
      h("p", { class: "soft" }, `These names assume the DNS domain ${domain}: the agent's settings are not known.`),
  );
}

/**
 * The secret stays out of it: what is copied is often pasted where others read.
 * @param {string} name
 * @param {string} dc
 */
function curlLine(name, dc) {
  const header = token() ? '-H "X-Consul-Token: $CONSUL_HTTP_TOKEN" ' : "";
  return `curl ${header}'${location.origin}${url`/v1/health/service/${name}?passing&dc=${dc}`}'`;
}
