/** The servers' list of problems, which `status` and `troubleshoot` show too. */

import { memo } from "../core/page.js";
import { emptyService, fleetOf } from "./fleet.js";
import { isHome, SELF } from "./self.js";

/** @typedef {import("./fleet.js").ServiceHealth} ServiceHealth */
/** @typedef {import("./types.js").Problem} Problem */

export const PROBLEMS = "/v1/status/problems";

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

/** @param {Problem | undefined} problem @returns {import("./health.js").Health} */
export function healthOfProblem(problem) {
  return problem?.Severity === "warning" ? "warning" : "critical";
}

/**
 * Returns a function that lists the registered and the missing services.
 * @param {import("../core/page.js").Page} page @param {import("../core/live.js").Live} summary
 */
export function watchServices(page, summary) {
  const listed = page.watch(PROBLEMS, { every: 5000 });
  const agent = page.watch(SELF, { every: 600_000 });
  const merge = memo(withProblems);
  return () => {
    // The problems are those of the serving agent's datacenter.
    const isOwn = !agent.isLoading && isHome(agent.data) && !listed.error;
    return merge(fleetOf(summary).all, isOwn ? listed.data?.Problems : undefined);
  };
}

/**
 * Adds the services that are gone, and marks the others whose problem no failing check shows.
 * @param {ServiceHealth[]} services @param {Problem[] | undefined} problems
 */
function withProblems(services, problems) {
  const troubled = servicesBeyondChecks(problems ?? []);
  if (!troubled.size) return services;
  const byName = new Map(services.map((service) => [service.name, service]));
  for (const [name, problem] of troubled)
    byName.set(name, {
      ...(byName.get(name) ?? emptyService(name)),
      health: healthOfProblem(problem),
      isTroubled: true,
    });
  return [...byName.values()];
}
