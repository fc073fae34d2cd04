/** What every page gets: data to watch, and a way to be drawn again. */

import { whyOld } from "./freshness.js";
import { live } from "./live.js";
import { remember } from "./route.js";

/**
 * @typedef {import("./route.js").Route} Route
 * @typedef {import("./view.js").Child} Child
 * @typedef {(page: Page) => () => Child} PageMaker gets ready and returns how to draw
 */

export class Page {
  title = "";
  /**
   * A page that can go to another address of its own without beginning anew says how.
   * @type {(() => void) | null}
   */
  moved = null;
  #isDrawing = 0;
  /** @type {(() => void)[]} */
  #ends = [];
  /** @type {import("./live.js").Live[]} */
  #sources = [];

  /** @param {Route} route @param {() => void} draw */
  constructor(route, draw) {
    this.route = route;
    this.draw = draw;
  }

  /** Draws soon; many calls make one drawing. */
  redraw = () => {
    this.#isDrawing ||= requestAnimationFrame(() => {
      this.#isDrawing = 0;
      this.draw();
    });
  };

  /**
   * Data that draws the page again whenever it changes.
   * @param {string} path
   * @param {import("./live.js").Options} [options]
   */
  watch(path, options) {
    const source = live(path, options);
    this.#ends.push(source.listen(this.redraw));
    this.#sources.push(source);
    return source;
  }

  /**
   * Choices such as a search or a filter, which are kept in the address unless they are the defaults.
   * @template {Record<string, string>} T
   * @param {T} defaults
   * @returns {[T, (change: Partial<T>) => void]} the choices, and a function that changes them
   */
  choices(defaults) {
    const names = Object.keys(defaults);
    const inAddress = names.map((name) => [name, this.route.query.get(name) ?? defaults[name]]);
    const chosen = /** @type {T} */ (Object.fromEntries(inAddress));
    const choose = (/** @type {Partial<T>} */ change) => {
      Object.assign(chosen, change);
      remember(Object.fromEntries(names.map((name) => [name, chosen[name] === defaults[name] ? "" : chosen[name]])));
      this.redraw();
    };
    return [chosen, choose];
  }

  /** Why the page's data is old, as a sentence; empty while it is current. Polled details report their own errors. */
  get whyOld() {
    const error = this.#sources.find((source) => !source.every && source.isOld)?.error;
    return whyOld() || (error ? `The last update failed: ${error.message.replace(/\.$/, "")}.` : "");
  }

  /** @param {() => void} end */
  onStop(end) {
    this.#ends.push(end);
  }

  stop() {
    cancelAnimationFrame(this.#isDrawing);
    this.draw = () => {};
    for (const end of this.#ends) end();
    this.#ends = [];
  }
}

/**
 * Remembers the last result, so that a drawing costs nothing while the data is the same.
 * @template {any[]} A
 * @template R
 * @param {(...from: A) => R} make
 * @returns {(...from: A) => R}
 */
export function memo(make) {
  /** @type {A | undefined} */
  let last;
  /** @type {R} */
  let result;
  return (...from) => {
    if (!last || from.some((input, number) => input !== last?.[number])) {
      result = make(...from);
      last = from;
    }
    return result;
  };
}
