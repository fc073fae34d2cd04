/** A peering's state, and the dialogs that generate a token, establish a peering, export to one and delete one. */

import { ask, Refusal, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { readCurrent } from "../model/current.js";
import { addExport, EXPORTS, exportedTo, PEERINGS } from "../model/peers.js";
import { duration, listed } from "../model/words.js";
import { copy } from "./copy.js";
import { confirmed, openDialog } from "./dialog.js";
import { attempt, notice } from "./notice.js";
import { timeView } from "./since.js";

/**
 * @typedef {import("../core/view.js").Child} Child
 * @typedef {import("../model/peers.js").Peering} Peering
 */

/** @type {Record<string, string>} */
const TONES = { ACTIVE: "passing", FAILING: "critical", TERMINATED: "warning" };
const NAME_HINT = "This cluster's name for the other one, as in db.service.NAME.peer.consul.";

/** @param {Peering} peering */
export function stateWord({ State }) {
  return h("span", { class: `word ${TONES[State] ?? ""}` }, State);
}

/** Returns for how long the leader has seen the state, or null if it does not report that. @param {Peering} peering */
export function ageView(peering) {
  const since = Date.parse(peering.StreamStatus?.Since ?? "");
  return since ? timeView(since, duration(Math.max(0, Date.now() - since) / 1000)) : null;
}

/**
 * Warns that imports are not being updated, unless the peering is known to be active.
 * @param {Peering} peering
 * @param {import("../core/live.js").Live} peerings its source, which keeps old data after an error
 */
export function lastSeenNote(peering, peerings) {
  if (peering.State === "ACTIVE" && !peerings.error) return null;
  const state = peerings.error ? "in an unknown state" : peering.State;
  return h(
    "p",
    { class: "last-seen", role: "status", key: `last-seen ${peering.Name}` },
    `The peering with ${peering.Name} is ${state}. The health of its services is shown as last seen, and may be wrong now.`,
  );
}

/** @param {string} label @param {string} hint @param {string} tag @param {object} props */
function field(label, hint, tag, props) {
  const control = h(tag, { autocomplete: "off", spellcheck: "false", ...props });
  return h("label", { class: "field" }, h("span", null, label), control, h("small", null, hint));
}

/**
 * Shows a form until `send` has succeeded, or the form is cancelled. A refusal is shown in it, and keeps the input.
 * @param {{ title: string, fields: Child, action: string, send: (value: (name: string) => string) => Promise<void> }} form
 */
function submitted({ title, fields, action, send }) {
  let problem = "";
  let isSending = false;
  return openDialog((close, redraw) => {
    const onsubmit = async (/** @type {Event & { target: HTMLFormElement }} */ event) => {
      event.preventDefault();
      const form = event.target;
      const values = new FormData(form);
      [problem, isSending] = ["", true];
      redraw();
      try {
        await send((name) => String(values.get(name)).trim());
        close();
      } catch (error) {
        if (!(error instanceof Refusal)) throw error;
        problem = error.message;
        if (!form.isConnected) notice(problem, { isBad: true });
      } finally {
        isSending = false;
        redraw();
        refresh(PEERINGS);
      }
    };
    return h(
      "form",
      { class: "peering-form", onsubmit },
      h("h2", { id: "dialog-title" }, title),
      fields,
      problem && h("p", { class: "problem", role: "alert" }, problem),
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: "primary", disabled: isSending }, action),
        h("button", { type: "button", onclick: () => close() }, isSending ? "Close" : "Cancel"),
      ),
    );
  });
}

/** What a peering of this name gets without a further step, as a sentence; empty if nothing. @param {string} name */
async function exportsSentence(name) {
  try {
    const services = exportedTo(name, await readCurrent(EXPORTS, { isLocal: true }));
    const words = services.includes("*") ? "every service" : listed(services);
    return words && `The config entry exported-services exports ${words} to any peering named ${name}.`;
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    return `The config entry exported-services could not be read, and may export services to ${name}.`;
  }
}

/** Asks before a peering that becomes active at once inherits exports, and throws if the person does not agree. @param {string} name */
async function confirmExports(name) {
  const sentence = await exportsSentence(name);
  if (!sentence || (await readCurrent(url`/v1/peering/${name}`))) return;
  const text = h("p", null, sentence, " That may be left over from an earlier peering.");
  if (!(await confirmed({ title: `Share services with ${name}?`, text, action: "Continue" })))
    throw new Refusal("refused", "No peering was created. Choose another name, or edit the exports first.");
}

/** @param {string} name @param {string[]} services to choose from */
export function exportService(name, services) {
  const hint = `${name} can then discover its instances. * exports every service.`;
  return submitted({
    title: `Export a service to ${name}`,
    fields: [
      field("Service", hint, "input", { type: "text", name: "service", required: true, list: "exportable" }),
      h(
        "datalist",
        { id: "exportable" },
        services.map((service) => h("option", { value: service })),
      ),
    ],
    action: "Export",
    async send(value) {
      await addExport(name, value("service"));
      refresh(EXPORTS);
      notice(`Exported ${value("service")} to ${name}`);
    },
  });
}

export function generateToken() {
  const addressesHint = "Only behind NAT or a load balancer: host:port, separated by commas.";
  return submitted({
    title: "Generate a peering token",
    fields: [
      field("Name of the peer", NAME_HINT, "input", { type: "text", name: "peer", required: true }),
      field("External addresses", addressesHint, "input", { type: "text", name: "addresses" }),
    ],
    action: "Generate",
    async send(value) {
      const addresses = value("addresses").split(/[\s,]+/);
      const body = { PeerName: value("peer"), ServerExternalAddresses: addresses.filter(Boolean) };
      const exports = await exportsSentence(body.PeerName);
      const { data } = await ask("/v1/peering/token", { method: "POST", body });
      void showToken(body.PeerName, data.PeeringToken, exports);
    },
  });
}

/** @param {string} name @param {string} token @param {string} exports what its holder will get */
function showToken(name, token, exports) {
  const hint = "It is a secret, works once, and is not shown again.";
  const text = [
    h("p", null, "In the other cluster, choose Establish a peering, or run pyconsul peering establish."),
    exports && h("p", null, h("b", null, exports)),
    field("Peering token", hint, "textarea", { readonly: true, rows: 5, value: token }),
    h("button", { type: "button", onclick: () => void copy(token) }, "Copy the token"),
  ];
  return confirmed({ title: `The token for ${name}`, text, action: "" });
}

export function establish() {
  const tokenHint = "The other cluster generates it. These servers must be able to reach its servers.";
  return submitted({
    title: "Establish a peering",
    fields: [
      field("Name of the peer", NAME_HINT, "input", { type: "text", name: "peer", required: true }),
      field("Peering token", tokenHint, "textarea", { name: "token", rows: 5, required: true }),
    ],
    action: "Establish",
    async send(value) {
      const body = { PeerName: value("peer"), PeeringToken: value("token").replace(/\s+/g, "") };
      await confirmExports(body.PeerName);
      await ask("/v1/peering/establish?await-imports", { method: "POST", body });
      notice(`Established the peering with ${body.PeerName}`);
    },
  });
}

/** @param {string} name */
export async function deletePeering(name) {
  const exports = await exportsSentence(name);
  const text = [
    h("p", null, "Both clusters remove the services that they have imported. Peering again needs a new token."),
    exports && h("p", null, exports, " Deleting the peering does not change that."),
  ];
  if (!(await confirmed({ title: `Delete the peering with ${name}?`, text, action: "Delete", typed: name }))) return;
  if (await attempt(() => remove(url`/v1/peering/${name}`), `Deleted the peering with ${name}`)) go(to("peers"));
  refresh(PEERINGS);
}
