/** Sessions: the processes that hold locks. */

import { put, url } from "../core/api.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { may, mayHideItems } from "../model/rights.js";
import { duration } from "../model/words.js";
import { confirmed } from "./dialog.js";
import { attempt } from "./notice.js";

/** @typedef {import("../model/types.js").Session} Session */

/** @param {import("../core/live.js").Live} sessions @param {{ withNode?: boolean }} [options] */
export function sessionLines({ data, error }, { withNode = false } = {}) {
  if (data === undefined) return error && h("p", { class: "soft" }, `Not known. ${error.message}`);
  /** @type {Session[]} */
  const all = data ?? [];
  if (!all.length)
    return h("p", { class: "soft" }, mayHideItems() ? "None visible to you." : "None: no locks are held.");
  return h(
    "ul",
    { class: "lines" },
    all.map((session) =>
      h(
        "li",
        { key: session.ID },
        h("b", { title: session.ID }, session.Name || session.ID.slice(0, 8)),
        withNode && h("a", { href: to("nodes", session.Node, "lock-sessions") }, session.Node),
        h("span", { class: "soft" }, session.TTL && `TTL ${duration(Number.parseInt(session.TTL, 10))}`),
        may("session", session.Node) &&
          h(
            "button",
            {
              type: "button",
              class: "plain",
              "aria-label": `End the session ${session.Name || session.ID}`,
              onclick: () => void endSession(session),
            },
            "End",
          ),
      ),
    ),
  );
}

/** @param {Session} session */
export async function endSession(session) {
  const isSure = await confirmed({
    title: `End the session “${session.Name || session.ID.slice(0, 8)}”?`,
    text: h(
      "p",
      null,
      session.Behavior === "delete"
        ? "Every key that it holds is deleted."
        : "Its locks are released, and another process may take over immediately.",
    ),
    action: "End the session",
  });
  return isSure && attempt(() => put(url`/v1/session/destroy/${session.ID}`), "The session has ended");
}
