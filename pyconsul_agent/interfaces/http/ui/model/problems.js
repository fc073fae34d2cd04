/** The servers' list of problems, which `status` and `troubleshoot` show too. */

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
