/** Taking a service or a node out of service for a while, and bringing it back. */

import { h } from "../core/view.js";
import { isMaintenance } from "../model/health.js";
import { lastInstancesOf, setMaintenance } from "../model/manage.js";
import { listed } from "../model/words.js";
import { openDialog } from "./dialog.js";
import { attempt } from "./notice.js";

/** @typedef {{ node: string, address: string, service?: string }} What a node, or a service on it */

/** @param {What} what @param {import("../model/manage.js").Owner} owner
 * @param {import("../model/types.js").Check[]} checks its own, and for a service also its node's */
export function maintenanceButton(what, owner, checks) {
  const others = checks.filter((check) => !isMaintenance(check) || (check.ServiceID || "") !== (what.service ?? ""));
  const isOut = others.length < checks.length;
  const name = what.service ? `${what.service} on ${what.node}` : what.node;
  const act = async () => {
    const reason = isOut ? "" : await askReason(name, await lastInstancesOf(what));
    if (reason === undefined) return;
    await attempt(
      () => setMaintenance(what, owner, !isOut, reason),
      isOut ? endWords(name, others) : `${name} is out for maintenance`,
    );
  };
  return h(
    "button",
    { type: "button", key: "maintenance", onclick: () => void act() },
    isOut ? "Bring back into service" : "Take out for maintenance",
  );
}

/** What the end of a maintenance achieves. @param {string} name @param {import("../model/types.js").Check[]} checks that remain */
function endWords(name, checks) {
  if (checks.some(isMaintenance)) return `${name} stays out of service, because its node is in maintenance`;
  const critical = checks.filter((check) => check.Status === "critical");
  if (critical.some((check) => !check.isStandby)) return `${name} is out of maintenance, but a check is failing`;
  return critical.length ? `${name} is back on standby` : `${name} is back in service`;
}

/** @param {string[] | undefined} stranded the services that lose their last healthy instance, if that is known */
export function strandedView(stranded) {
  const warning = stranded
    ? stranded.length > 0 && `No healthy instance of ${listed(stranded)} will be left.`
    : "It is not known whether other healthy instances are left.";
  return warning && h("p", { class: "last-seen", role: "alert" }, warning);
}

/**
 * @param {string} name
 * @param {string[] | undefined} stranded see `strandedView`
 * @returns {Promise<string | undefined>} undefined if the dialog was canceled
 */
function askReason(name, stranded) {
  return openDialog((/** @type {(result?: string) => void} */ close) =>
    h(
      "form",
      {
        onsubmit: (/** @type {any} */ event) => (
          event.preventDefault(),
          close(String(new FormData(event.target).get("reason")))
        ),
      },
      h("h2", { id: "dialog-title" }, `Take ${name} out for maintenance?`),
      h("p", { class: "soft" }, "Until it is brought back, DNS and health queries leave it out."),
      strandedView(stranded),
      h(
        "label",
        { class: "field" },
        h("span", null, "Reason, for your colleagues"),
        h("input", { name: "reason", autocomplete: "off", autofocus: true }),
      ),
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: "primary" }, "Take it out"),
        h("button", { type: "button", onclick: () => close() }, "Cancel"),
      ),
    ),
  );
}
