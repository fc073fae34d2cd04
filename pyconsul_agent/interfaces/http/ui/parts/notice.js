/** Short messages at the edge of the page, read out by screen readers. */

import { Refusal } from "../core/api.js";
import { draw } from "../core/view.js";
import { withCode } from "./code.js";

const corner = document.createElement("div");
corner.className = "notices";
corner.setAttribute("role", "status");
document.body.append(corner);

/** A request that takes longer is announced. */
const SLOW_MS = 1000;

/**
 * @param {import("../core/view.js").Child} text @param {{ isBad?: boolean, isLasting?: boolean }} [options]
 * @returns {() => void} removes it
 */
export function notice(text, { isBad = false, isLasting = false } = {}) {
  const line = document.createElement("p");
  line.className = isBad ? "notice bad" : "notice";
  draw(line, text);
  corner.append(line);
  const remove = () => line.remove();
  if (!isLasting) setTimeout(remove, isBad ? 9000 : 4000);
  return remove;
}

/** Says that the page is waiting, if a request is slow. @template T @param {Promise<T>} request */
export async function withProgress(request) {
  let remove = () => {};
  const timer = setTimeout(() => (remove = notice("Waiting for the cluster …", { isLasting: true })), SLOW_MS);
  try {
    return await request;
  } finally {
    clearTimeout(timer);
    remove();
  }
}

/**
 * Does something at the agent and tells how it went. Resolves to whether it worked.
 * @param {() => Promise<unknown>} action
 * @param {string} done
 */
export async function attempt(action, done) {
  try {
    await withProgress(action());
    notice(done);
    return true;
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    notice(withCode(error.message), { isBad: true });
    return false;
  }
}
