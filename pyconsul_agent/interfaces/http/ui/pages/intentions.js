/** Who may connect to whom: the list, a question to it, and a form. */

import { ask } from "../core/api.js";
import { memo } from "../core/page.js";
import { go, route, to, toHistory } from "../core/route.js";
import { refresh } from "../core/live.js";
import { h } from "../core/view.js";
import { matcher, serviceNames } from "../model/catalog.js";
import { decidedBy, forget, hrefOf, INTENTIONS, nameOf, needsJWT } from "../model/intentions.js";
import { may, mayAny, mayNow } from "../model/rights.js";
import { confirmed } from "../parts/dialog.js";
import { intentionForm } from "../parts/intention-form.js";
import { intentionLine } from "../parts/intention-line.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { Rows } from "../parts/rows.js";
import { searchField } from "../parts/search.js";
import { empty, emptyList, hiddenNote, whenThere } from "../parts/states.js";

/** @typedef {import("../model/types.js").Intention} Intention */

/** @type {import("../core/page.js").PageMaker} */
export function intentionsPage(page) {
  page.title = "Intentions";
  const intentions = page.watch(INTENTIONS);
  const names = serviceNames(page);
  const state = { search: "", source: "", destination: "", answer: "" };
  const index = memo((/** @type {Intention[]} */ all) =>
    all.map((intention) => ({
      intention,
      text: `${intention.SourceName} ${intention.SourcePeer ?? ""} ${intention.DestinationName} ${intention.Action} ${intention.Description ?? ""}`.toLowerCase(),
    })),
  );
  const rows = new Rows({
    name: "rows-intentions",
    label: "Intentions, highest precedence first",
    row: (/** @type {{ intention: Intention }} */ item) => intentionRow(item.intention),
    columns: [
      { name: "name", label: "Intention" },
      { name: "action", label: "Connections" },
      { name: "about", label: "Why" },
      { name: "order", label: "Precedence" },
      { name: "do", label: "Actions", isHidden: true },
    ],
  }).on(page);

  const openForm = async () => {
    const wanted = route().rest[0];
    if (!wanted) return;
    const address = location.href;
    // Consul's own addresses name the namespaces as well: default:web:default:db.
    const short = wanted.replace(/^[^:]*:([^:]*):[^:]*:([^:]*)$/, "$1:$2");
    const known =
      wanted === "create"
        ? undefined
        : (await ask(INTENTIONS)).data.find(
            (/** @type {Intention} */ intention) => !intention.SourcePeer && nameOf(intention) === short,
          );
    const isReadOnly = known && !(await mayNow("intention", known.DestinationName));
    if (location.href !== address) return;
    // The form cannot show HTTP rules.
    if (known?.Permissions?.length) return go(hrefOf(known), { replace: true });
    const toDelete = await intentionForm(known, intentions, names(), isReadOnly);
    if (toDelete) await askAndForget(toDelete);
    refresh(INTENTIONS);
    if (route().section === "intentions") go(to("intentions"), { replace: true });
  };
  page.moved = () => void openForm();
  page.moved();

  const test = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const { source, destination } = state;
    const { data } = await ask(
      `${INTENTIONS}/check?source=${encodeURIComponent(source)}&destination=${encodeURIComponent(destination)}`,
    );
    const deciding = decidedBy(source, destination, intentions.data ?? []);
    state.answer = data.Allowed
      ? `Yes, ${source} may connect to ${destination}.`
      : `No, ${source} may not connect to ${destination}${deciding && needsJWT(deciding) ? " without a JWT" : ""}.`;
    page.redraw();
  };

  return () => [
    pageHead({
      title: "Intentions",
      about: "Which service may open connections to which. The most specific rule wins.",
      actions: [
        h("a", { class: "button", href: toHistory({ kind: "config", type: "service-intentions" }) }, "Changes"),
        mayAny("intention") && h("a", { class: "button", href: to("intentions", "create") }, "New intention"),
      ],
    }),
    intentions.isFiltered && intentions.data?.length > 0 && hiddenNote("intentions"),
    whenThere(intentions, () => {
      const shown = index(intentions.data).filter(matcher(state.search));
      return !intentions.data.length
        ? emptyList("No intentions yet", "Until there is one, the agents' default applies to every connection.")
        : [
            h(
              "div",
              { class: "tools", key: "tools" },
              searchField({
                value: state.search,
                label: "Search by service or reason",
                onChange: (search) => ((state.search = search), page.redraw()),
              }),
              questionView(state, test, names()),
            ),
            shown.length ? rows.show(shown) : empty("No intention matches", `Nothing matches “${state.search}”.`),
          ];
    }),
  ];
}

/**
 * @param {{ source: string, destination: string, answer: string }} state
 * @param {(event: Event) => void} test
 * @param {string[]} names
 */
function questionView(state, test, names) {
  const set = (/** @type {"source" | "destination"} */ name) => (/** @type {any} */ event) =>
    (state[name] = event.target.value);
  return h(
    "form",
    { class: "question", onsubmit: test },
    h("span", null, "May"),
    h("input", {
      "aria-label": "Source",
      list: "services",
      required: true,
      autocomplete: "off",
      oninput: set("source"),
    }),
    h("span", null, "connect to"),
    h("input", {
      "aria-label": "Destination",
      list: "services",
      required: true,
      autocomplete: "off",
      oninput: set("destination"),
    }),
    h("button", { type: "submit" }, "Ask"),
    h("output", null, state.answer),
    h(
      "datalist",
      { id: "services" },
      names.map((name) => h("option", { key: name, value: name })),
    ),
  );
}

/** @param {Intention} intention */
function intentionRow(intention) {
  const conditions = [intention.Permissions?.length && "by HTTP rules", needsJWT(intention) && "with a JWT"];
  const byRules = conditions.filter(Boolean).join(", ");
  return {
    key: nameOf(intention),
    cells: [
      h("a", { class: "main", href: hrefOf(intention) }, intentionLine(intention)),
      byRules || (intention.Action === "deny" ? h("b", null, "denied") : h("span", { class: "soft" }, "allowed")),
      h("span", { class: "soft" }, intention.Description ?? ""),
      h("span", { class: "soft number" }, intention.Precedence),
      // The API would delete the intention of the local service with that name.
      !intention.SourcePeer &&
        may("intention", intention.DestinationName) &&
        h(
          "button",
          {
            type: "button",
            class: "plain",
            "aria-label": `Delete ${nameOf(intention)}`,
            onclick: () => void askAndForget(intention),
          },
          "Delete",
        ),
    ],
  };
}

/** @param {Intention} intention */
async function askAndForget(intention) {
  const isSure = await confirmed({
    title: "Delete this intention?",
    text: h("p", null, intentionLine(intention), ". A less specific rule or the default then applies."),
    action: "Delete it",
  });
  if (isSure && (await attempt(() => forget(intention), "The intention was deleted"))) refresh(INTENTIONS);
}
