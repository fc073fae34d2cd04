/** One instance of a service: a line that opens to its checks, its meta and what one can do with it. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { byUrgency } from "../model/catalog.js";
import { instanceHealth, tally } from "../model/health.js";
import { deregister, hasAgent, lastInstancesOf, ownerOf } from "../model/manage.js";
import { may } from "../model/rights.js";
import { shortID } from "../model/words.js";
import { checkView, instanceWord } from "./check.js";
import { healthColumns } from "./health-columns.js";
import { copyable } from "./copy.js";
import { confirmed } from "./dialog.js";
import { maintenanceButton, strandedView } from "./maintenance.js";
import { attempt, notice, withProgress } from "./notice.js";
import { unknownMark, unknownWord } from "./runs.js";
import { tagLinks } from "./tags.js";

/**
 * @typedef {import("../model/types.js").Instance} Instance
 * @typedef {import("../model/manage.js").Owner} Owner
 */

/** @param {Pick<Instance, "Node" | "Service">} instance */
export function addressOf({ Node, Service }) {
  const host = Service.Address || Node.Address;
  return `${host.includes(":") ? `[${host}]` : host}${Service.Port ? `:${Service.Port}` : ""}`;
}

/**
 * @param {Instance} instance
 * @param {{ isOpen: boolean, onToggle: (isOpen: boolean) => void,
 *   self?: import("../model/self.js").Self, journal: import("../model/journal.js").Journal,
 *   runs: import("./runs.js").Runs }} options `self` is the agent that serves this page
 */
export function instanceView(instance, { isOpen, onToggle, self, journal, runs }) {
  const { Node, Service, Checks } = instance;
  const health = instanceHealth(Checks);
  const owner = ownerOf(Node.Node, Checks, self);
  const isUnknown = runs.isUnknown(Checks);
  return h(
    "li",
    { key: `${Node.Node} ${Service.ID}` },
    h(
      "details",
      {
        class: "instance",
        open: isOpen,
        "data-instance": `${Node.Node} ${Service.ID}`,
        ontoggle: (/** @type {any} */ event) => onToggle(event.target.open),
      },
      h(
        "summary",
        null,
        isUnknown ? unknownMark() : healthColumns(tally([health]), { isQuiet: true }),
        h("b", { title: Service.ID }, shortID(Service.ID)),
        h("span", { class: "soft" }, Node.Node),
        h("code", null, addressOf(instance)),
        isUnknown ? unknownWord() : instanceWord(Checks),
      ),
      isOpen &&
        h(
          "div",
          { class: "instance-body" },
          h(
            "ul",
            { class: "checks" },
            [...Checks].sort(byUrgency).map((check) =>
              checkView(check, journal, {
                isOfSidecar: Boolean(check.ServiceID) && check.ServiceID !== Service.ID,
                runs: owner === "external" ? runs : undefined,
              }),
            ),
          ),
          !Checks.length && h("p", { class: "soft" }, "No checks: it counts as healthy as long as it is registered."),
          h(
            "dl",
            { class: "facts" },
            shortID(Service.ID) !== Service.ID && [h("dt", null, "ID"), h("dd", null, copyable(Service.ID, "the ID"))],
            h("dt", null, "Address"),
            h("dd", null, copyable(addressOf(instance), "the address")),
            h("dt", null, "Node"),
            h("dd", null, h("a", { href: to("nodes", Node.Node, "health-checks") }, Node.Node), ` ${Node.Address}`),
            Service.Tags?.length ? [h("dt", null, "Tags"), h("dd", null, tagLinks(Service.Tags))] : null,
            Object.entries(Service.Meta ?? {}).map(([name, value]) => [
              h("dt", { key: `meta ${name}` }, name),
              h("dd", { key: `meta ${name} value` }, h("code", null, value)),
            ]),
          ),
          h(
            "div",
            { class: "actions" },
            may("service", Service.Service) &&
              maintenanceButton({ node: Node.Node, address: Node.Address, service: Service.ID }, owner, Checks),
            (may("service", Service.Service) || (owner === "external" && may("node", Node.Node))) &&
              h(
                "button",
                { type: "button", class: "danger", onclick: () => void forget(instance, owner) },
                "Deregister",
              ),
          ),
        ),
    ),
  );
}

/** @param {Instance} instance @param {Owner} owner */
async function forget(instance, owner) {
  const { Node, Service } = instance;
  const isSure = await confirmed({
    title: `Deregister ${Service.ID}?`,
    text: [
      h(
        "p",
        null,
        `${Node.Node} will no longer offer ${Service.Service}: clients stop finding it. The process itself keeps running.`,
      ),
      strandedView(await withProgress(lastInstancesOf({ node: Node.Node, service: Service.ID }))),
      hasAgent(owner) && h("p", null, `If the agent on ${Node.Node} is not running, only the catalog is changed.`),
    ],
    action: "Deregister",
  });
  let note = "";
  const act = async () => void (note = await deregister(instance, owner));
  if (isSure && (await attempt(act, `${Service.ID} was deregistered`)) && note) notice(note);
}
