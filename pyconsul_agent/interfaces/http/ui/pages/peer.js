/** One peering with its imported and exported services, and the instances of an imported service. */

import { url } from "../core/api.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { matcher, serviceNames } from "../model/catalog.js";
import { instanceHealth, WORST_FIRST } from "../model/health.js";
import { exportsOf, importsOf, peeringNamed, watchExports, watchPeerings } from "../model/peers.js";
import { may } from "../model/rights.js";
import { domainOf, SELF } from "../model/self.js";
import { number } from "../model/words.js";
import { healthWord } from "../parts/check.js";
import { copyable } from "../parts/copy.js";
import { pageHead } from "../parts/page-head.js";
import { ageView, deletePeering, exportService, lastSeenNote, stateWord } from "../parts/peering.js";
import { searchField } from "../parts/search.js";
import { empty, emptyList, notKnown, whenThere } from "../parts/states.js";
import { table } from "./peers.js";

/**
 * @typedef {import("../core/view.js").Child} Child
 * @typedef {import("../model/peers.js").Peering} Peering
 * @typedef {import("../model/types.js").Instance} Instance
 */

/** A peer may export 20,000 services. */
const SHOWN_MAX = 200;
const COLUMNS = ["Instance", "Health", "Node", "Address", "Tags"];

/** @type {import("../core/page.js").PageMaker} */
export function peerPage(page) {
  const [name] = page.route.rest;
  page.title = name;
  const peerings = watchPeerings(page);
  const exports = watchExports(page);
  const names = serviceNames(page);
  const [wanted, want] = page.choices({ search: "" });
  return () => {
    const peering = peeringNamed(peerings, name);
    const { search } = wanted;
    const deletion = h("button", { type: "button", onclick: () => void deletePeering(name) }, "Delete");
    return [
      pageHead({
        title: name,
        up: { href: to("peers"), label: "Peers" },
        actions: peering && [
          may("mesh") &&
            h("button", { type: "button", onclick: () => void exportService(name, names()) }, "Export a service"),
          may("peering") && deletion,
        ],
      }),
      whenThere(peerings, () => {
        if (!peering) return noSuchPeering();
        const exported = exportsOf(peering, exports);
        return [
          (peering.State === "FAILING" || importsOf(peering).length > 0) && lastSeenNote(peering, peerings),
          facts(peering),
          searchField({ value: search, label: "Search services", onChange: (text) => want({ search: text }) }),
          servicesView("Imported", importsOf(peering), search, (service) => to("peers", name, service)),
          exported
            ? servicesView("Exported", exported, search, exportedAddress)
            : h("section", { class: "peer-part" }, h("h2", null, "Exported services"), notKnown(exports)),
          exports.data &&
            h(
              "p",
              { key: "exports" },
              h("a", { href: to("config", "exported-services", "default") }, "Edit the exports"),
            ),
        ];
      }),
    ];
  };
}

function noSuchPeering() {
  return empty("No such peering", "It was deleted, or has not been created yet.");
}

/** @param {string} service */
function exportedAddress(service) {
  return service === "*" ? to("services") : to("services", service, "instances");
}

/** @param {Peering} peering */
function facts(peering) {
  /** @type {[string, Child][]} */
  const all = [
    ["State", stateWord(peering)],
    ["For", ageView(peering)],
    ["Cause", peering.StreamStatus?.Cause],
  ];
  const known = all.filter(([, value]) => value).map(([term, value]) => [h("dt", null, term), h("dd", null, value)]);
  return h("dl", { class: "facts peer-part", key: "facts" }, known);
}

/** @param {string} kind @param {string[]} names @param {string} search @param {(name: string) => string} addressOf */
function servicesView(kind, names, search, addressOf) {
  const matches = matcher(search);
  const found = names.filter((name) => matches({ text: name.toLowerCase() })).sort();
  const link = (/** @type {string} */ name) => h("li", { key: name }, h("a", { href: addressOf(name) }, name));
  return h(
    "section",
    { class: "peer-part", "aria-labelledby": kind, key: kind },
    h("h2", { id: kind }, `${kind} services`),
    found.length
      ? h("ul", { class: "lines" }, found.slice(0, SHOWN_MAX).map(link))
      : h("p", { class: "soft" }, names.length ? "None matches the search." : "None."),
    omittedNote(found.length, "Search to find the others."),
  );
}

/** @param {number} total @param {string} advice */
function omittedNote(total, advice) {
  return total > SHOWN_MAX && h("p", { class: "soft" }, `${SHOWN_MAX} of ${number(total)} are shown. ${advice}`);
}

/** @type {import("../core/page.js").PageMaker} */
export function importedServicePage(page) {
  const [peer, service] = page.route.rest;
  page.title = `${service} of ${peer}`;
  const peerings = watchPeerings(page);
  const instances = page.watch(url`/v1/health/service/${service}?peer=${peer}`);
  const agent = page.watch(SELF, { every: 600_000 });
  return () => [
    pageHead({
      title: service,
      up: { href: to("peers", peer), label: peer },
      about: [
        `Imported from ${peer}. `,
        copyable(`${service}.service.${peer}.peer.${domainOf(agent.data)}`, "the DNS name"),
      ],
    }),
    // Health is shown only together with the peering's state, which says whether it is current.
    whenThere(peerings, () => {
      const peering = peeringNamed(peerings, peer);
      if (!peering) return noSuchPeering();
      return [lastSeenNote(peering, peerings), whenThere(instances, () => instancesView(instances.data))];
    }),
  ];
}

/** @param {(Instance & { Node: { PeerName?: string } })[]} all */
function instancesView(all) {
  if (all.some((instance) => !instance.Node.PeerName))
    return empty("This agent cannot show imported services", "It runs Consul before 1.13.");
  if (!all.length) return emptyList("No instances", "The peer has none, or does not export this service.");
  const rank = (/** @type {Instance} */ instance) => WORST_FIRST.indexOf(instanceHealth(instance.Checks));
  const shown = [...all].sort((one, other) => rank(one) - rank(other)).slice(0, SHOWN_MAX);
  return [table("Instances", COLUMNS, shown.map(instanceRow)), omittedNote(all.length, "Failing ones come first.")];
}

/** @param {Instance} instance */
function instanceRow({ Node, Service, Checks }) {
  const host = Service.Address || Node.Address;
  const address = Service.Port ? `${host.includes(":") ? `[${host}]` : host}:${Service.Port}` : host;
  const tags = (Service.Tags ?? []).map((tag) => h("span", { class: "tag" }, tag));
  return h(
    "tr",
    { key: JSON.stringify([Node.Node, Service.ID]) },
    h("th", { scope: "row" }, Service.ID),
    h("td", null, healthWord(instanceHealth(Checks))),
    h("td", null, Node.Node),
    h("td", null, h("code", null, address)),
    h("td", null, h("span", { class: "tags" }, tags)),
  );
}
