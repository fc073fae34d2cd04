/** The servers' list of problems, which `status` and `troubleshoot` show too. */

import { live } from "../core/live.js";
import { memo } from "../core/page.js";
import { isHome, SELF } from "./self.js";

/** @typedef {import("./types.js").Problem} Problem */

export const PROBLEMS = "/v1/status/problems";

const listedSource = () => live(PROBLEMS, { every: 5000 });
const agentSource = () => live(SELF, { every: 600_000 });
const encoded = memo((/** @type {Problem[] | undefined} */ list) => JSON.stringify(list ?? []));
const decoded = memo((/** @type {string} */ text) => JSON.parse(text));

/**
 * Keeps `knownProblems` up to date until the page stops.
 * @param {import("../core/page.js").Page} page @param {() => void} onChange
 */
export function watchProblems(page, onChange) {
  let last = knownProblems();
  const compare = () => {
    if (knownProblems() === last) return;
    last = knownProblems();
    onChange();
  };
  for (const source of [listedSource(), agentSource()]) page.onStop(source.listen(compare));
}

/** The problems of the datacenter that is shown. The array stays the same until they change. @returns {Problem[]} */
export function knownProblems() {
  const [listed, agent] = [listedSource(), agentSource()];
  // Like all data, the last list stays while the agent is away.
  const isKnown = !listed.error || listed.error.trouble === "lost";
  // The servers list only the problems of the serving agent's datacenter.
  const isOwn = !agent.isLoading && isHome(agent.data);
  return decoded(encoded(isOwn && isKnown ? listed.data?.Problems : undefined));
}

/**
 * The summary has the verdicts on services with roles for every token, and as of its own moment, so they replace the
 * polled ones.
 * @param {Problem[]} polled @param {import("./types.js").HealthSummary} summary
 */
export function withRoleProblems(polled, { WithRoles = [], RoleProblems = [] }) {
  return [...polled.filter((problem) => !isOfRoles(problem, WithRoles)), ...RoleProblems];
}

/** @param {Problem} problem @param {string[]} withRoles the lowercase names of services */
function isOfRoles({ Kind, Name, HasChecks }, withRoles) {
  return Kind === "service" && !HasChecks && withRoles.includes(Name.toLowerCase());
}

/**
 * A verdict can change without a new index, as when a process's time to start ends, and that wakes no blocking query.
 * So the summary is read again when the polled verdicts change and differ from its own.
 * @param {import("../core/page.js").Page} page @param {import("../core/live.js").Live} summary
 */
export function keepRolesCurrent(page, summary) {
  const sentences = (/** @type {Problem[]} */ problems) =>
    String(problems.flatMap(({ Severity, Summary }) => (Severity === "maintenance" ? [] : Summary)).sort());
  watchProblems(page, () => {
    const { WithRoles = [], RoleProblems = [] } = summary.data ?? {};
    const polled = knownProblems().filter((problem) => isOfRoles(problem, WithRoles));
    if (sentences(polled) !== sentences(RoleProblems)) summary.refresh();
  });
}

/** The services with a problem that no failing check shows, by name. @param {Problem[]} problems */
export function servicesBeyondChecks(problems) {
  /** @type {Map<string, Problem>} */
  const byName = new Map();
  for (const problem of problems) {
    const names = problem.Kind === "service" && !problem.HasChecks ? [problem.Name] : problem.Missing;
    for (const name of names) byName.set(name, problem);
  }
  return byName;
}

/**
 * The names of the services whose critical checks belong to instances that are still starting. The servers call a
 * service's problem critical if any other instance has a critical check.
 * @param {Problem[]} problems
 * @param {import("./types.js").HealthSummary} summary
 */
export function startingServices(problems, { Services, Failing, NodeChecks }) {
  const warnings = problems.filter(({ Kind, Severity }) => Kind === "service" && Severity === "warning");
  const warned = new Set(warnings.map((problem) => problem.Name));
  // The problems are polled, so the last usable instance may have failed since.
  const isCritical = (/** @type {import("./types.js").Check} */ check) => check.Status === "critical";
  const failedNodes = new Set(NodeChecks.filter(isCritical).map((check) => check.Node));
  const unusableRows = Failing.filter((row) => failedNodes.has(row.Node) || row.Checks.some(isCritical));
  const unusable = Map.groupBy(unusableRows, (row) => row.Service);
  const serving = Services.filter(({ Name, Instances }) => Instances > (unusable.get(Name)?.length ?? 0));
  return new Set(serving.map((row) => row.Name).filter((name) => warned.has(name)));
}

/** @param {Problem | undefined} problem @returns {import("./health.js").Health} */
export function healthOfProblem(problem) {
  return problem?.Severity === "warning" ? "warning" : "critical";
}
