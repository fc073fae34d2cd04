/** A machine that is away causes findings, a problem and a failing check. The overview shows one entry for all. */

import { isMaintenance } from "./health.js";

/**
 * @typedef {import("./types.js").Finding} Finding
 * @typedef {import("./types.js").Problem} Problem
 */

/**
 * Distributes the agent's findings and the servers' problems over the two lists of the overview.
 * @param {Finding[]} own the most severe first
 * @param {Problem[]} problems including the machines that are away for maintenance
 * @param {import("./fleet.js").Fleet} fleet
 * @returns {{ findings: Finding[], problems: Problem[], advice: Map<string, string> }} `advice` is by node, for the
 *   machines that the list of failing checks shows instead
 */
export function oncePerMachine(own, problems, fleet) {
  const absences = Map.groupBy(
    own.filter((finding) => finding.IsAbsence),
    (finding) => finding.Node,
  );
  /** @type {Map<string, string>} */
  const advice = new Map();
  /** @type {Set<Finding | Problem>} */
  const repeated = new Set([...absences.values()].flat());
  for (const [node, [worst]] of absences) {
    const problem = problems.find(({ Kind, Name }) => Kind === "node" && Name === node);
    const checks = fleet.nodeChecks.get(node) ?? [];
    if (problem?.Severity === "maintenance") {
      if (checks.length) repeated.add(problem);
      continue;
    }
    if (checks.some((check) => check.CheckID === "serfHealth") && !checks.some(isMaintenance)) {
      advice.set(node, worst.Action);
    } else if (!problem || problem.HasChecks) {
      repeated.delete(worst);
    } else if (worst.Severity === "critical" && problem.Severity !== "critical") {
      repeated.delete(worst);
      repeated.add(problem);
    }
  }
  return {
    findings: own.filter((finding) => !repeated.has(finding)),
    problems: problems.filter((problem) => !repeated.has(problem)),
    advice,
  };
}
