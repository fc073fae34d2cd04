/** Commands within an agent's messages. */

import { h } from "../core/view.js";

/** Shows the parts of an agent's message that are in backticks as code. @param {string} text */
export function withCode(text) {
  return text.split(/`(.+?)`/).map((part, place) => (place % 2 ? h("code", null, part) : part));
}
