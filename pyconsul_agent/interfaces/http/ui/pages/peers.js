/** The peerings with other clusters. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { exportsOf, importsOf, watchExports, watchPeerings } from "../model/peers.js";
import { may } from "../model/rights.js";
import { number } from "../model/words.js";
import { pageHead } from "../parts/page-head.js";
import { ageView, establish, generateToken, lastSeenNote, stateWord } from "../parts/peering.js";
import { empty, whenThere } from "../parts/states.js";

/** @typedef {import("../model/peers.js").Peering} Peering */

const COLUMNS = ["Peer", "State", "For", "Imported", "Exported"];
const HOW_TO_PEER =
  "Generate a token in the cluster whose servers the other one can reach. Then establish the peering with it in the other cluster.";

/** @type {import("../core/page.js").PageMaker} */
export function peersPage(page) {
  page.title = "Peers";
  const peerings = watchPeerings(page);
  const exports = watchExports(page);
  return () => [
    pageHead({
      title: "Peers",
      about: "Other clusters that share services with this one.",
      actions: may("peering") && [
        h("button", { type: "button", onclick: () => void generateToken() }, "Generate a token"),
        h("button", { type: "button", onclick: () => void establish() }, "Establish a peering"),
      ],
    }),
    whenThere(peerings, () => {
      /** @type {Peering[]} */
      const all = peerings.data;
      if (!all.length) return empty("No peers yet", HOW_TO_PEER);
      const doubtful = all.filter((peering) => peering.State === "FAILING" || importsOf(peering).length);
      return [
        doubtful.map((peering) => lastSeenNote(peering, peerings)),
        table(
          "Peerings",
          COLUMNS,
          all.map((peering) => peeringRow(peering, exportsOf(peering, exports))),
        ),
      ];
    }),
  ];
}

/** @param {string} label @param {string[]} columns @param {import("../core/view.js").Child} rows */
export function table(label, columns, rows) {
  const heads = columns.map((name) => h("th", { scope: "col" }, name));
  return h(
    "table",
    { class: "plain-table peers", "aria-label": label, key: label },
    h("thead", null, h("tr", null, heads)),
    h("tbody", null, rows),
  );
}

/** @param {Peering} peering @param {string[] | undefined} exported */
function peeringRow(peering, exported) {
  const amount = exported && (exported.includes("*") ? "all" : number(exported.length));
  const cause = peering.StreamStatus?.Cause;
  return h(
    "tr",
    { key: peering.Name },
    h("th", { scope: "row" }, h("a", { href: to("peers", peering.Name) }, peering.Name)),
    h("td", null, stateWord(peering), cause && h("small", { class: "soft" }, ` ${cause}`)),
    h("td", { "data-label": "For" }, ageView(peering)),
    h("td", { "data-label": "Imported" }, number(importsOf(peering).length)),
    h("td", { "data-label": "Exported" }, amount ?? "not known"),
  );
}
