/** One check: its state, its name, and what it said last. */

import { h } from "../core/view.js";
import { healthOf, instanceHealth, tally } from "../model/health.js";
import { oneLine, shortID, withoutPasswords } from "../model/words.js";
import { healthColumns } from "./health-columns.js";
import { targetOf, unknownMark, unknownWord } from "./runs.js";
import { sinceView } from "./since.js";

/** How the output of an HTTP check begins; in one line the room goes to what came of it. */
const ASKED = /^(HTTP [A-Z]+ \S+|[A-Z][a-z]+ "\S+"): /;

/** @param {import("../model/health.js").Health} health */
export function healthWord(health) {
  return h("span", { class: `word ${health}` }, health === "maintenance" ? "in maintenance" : health);
}

/** @param {import("../model/types.js").Check[]} checks those of an instance */
export function instanceWord(checks) {
  const health = instanceHealth(checks);
  const isStarting = health === "warning" && checks.some((check) => check.isStarting);
  return isStarting ? h("span", { class: "word warning" }, "starting") : healthWord(health);
}

/**
 * A failing check in one line.
 * @param {import("../model/types.js").Check} check
 * @param {import("../model/fleet.js").Failing} [instance] the one that it makes fail
 * @param {{ isNamed?: boolean }} [options] named: the instance's name stands above already
 */
export function checkLine(check, instance, { isNamed = false } = {}) {
  const whose = !instance || check.ServiceID === instance.id ? "" : check.ServiceID ? "sidecar: " : "node: ";
  return h(
    "p",
    { key: `${instance?.id} ${check.Node} ${check.CheckID}`, class: "output", title: withoutPasswords(check.Output) },
    h("b", null, instance && !isNamed ? `${shortID(instance.id)} on ${instance.node}` : check.Name || check.CheckID),
    "  ",
    whose,
    oneLine(withoutPasswords(check.Output || check.Notes).replace(ASKED, "")) || (instance && !isNamed && check.Name),
  );
}

/** The last holder of a vacant role, and why it lost the role. @param {import("../model/types.js").Vacancy} vacancy */
export function holderLine({ ServiceID, Node, Role, Reason }) {
  const reason = withoutPasswords(Reason);
  return h(
    "p",
    { key: `holder ${Role}`, class: "output", title: reason },
    Node
      ? [h("b", null, `${shortID(ServiceID)} on ${Node}`), `  last ${Role}: `, reason.replace(ASKED, "")]
      : `The last ${Role} is on a node that your token may not read.`,
  );
}

/**
 * @param {import("../model/types.js").Check} check
 * @param {import("../model/journal.js").Journal} journal
 * @param {{ isOfSidecar?: boolean, runs?: import("./runs.js").Runs }} [options] `runs` where the node has no agent
 */
export function checkView(check, journal, { isOfSidecar = false, runs } = {}) {
  const health = healthOf(check);
  const isUnknown = runs?.isUnknown([check]);
  return h(
    "li",
    { key: `${check.Node} ${check.CheckID}`, class: "check" },
    isUnknown ? unknownMark() : healthColumns(tally([health]), { isQuiet: true }),
    h(
      "h3",
      null,
      check.Name || check.CheckID,
      isOfSidecar && h("span", { class: "tag" }, "sidecar"),
      isUnknown ? unknownWord() : healthWord(health),
      health !== "passing" && sinceView(journal.since(check)),
      h(
        "small",
        null,
        [check.Type, check.Interval && check.Interval !== "0s" && `every ${check.Interval}`].filter(Boolean).join(", "),
      ),
    ),
    definitionView(check),
    runs?.checkView(check),
    check.Notes && h("p", null, withoutPasswords(check.Notes)),
    check.Output &&
      h("pre", { tabindex: check.Output.length > 1500 ? 0 : null }, outputView(withoutPasswords(check.Output))),
  );
}

/** What a check of the catalog asks and expects. @param {import("../model/types.js").Check} check */
function definitionView(check) {
  const [target, Expect] = [targetOf(check), check.Definition?.Expect];
  const expected = [
    Expect?.Status?.length && `status ${Expect.Status.join(" or ")}`,
    Expect?.Body && `a body that matches ${Expect.Body}`,
    ...Object.entries(Expect?.JSON ?? {}).map(([path, value]) => `${path} = ${JSON.stringify(value)}`),
  ].filter(Boolean);
  return (
    target &&
    h(
      "p",
      { class: "soft" },
      "Asks ",
      h("code", null, withoutPasswords(target)),
      expected.length > 0 && `, expects ${expected.join(", ")}`,
    )
  );
}

/** The expectations that failed stand out. @param {string} output */
function outputView(output) {
  const [failed] = /^(Expect\..*\n?)*/.exec(output) ?? [""];
  return [failed && h("b", { class: "problem" }, failed), output.slice(failed.length)];
}
