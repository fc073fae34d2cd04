/**
 * Data that keeps itself up to date by blocking queries.
 *
 * Browsers open six connections to an agent, for all tabs together, and each blocking query holds one. Hence a query
 * is shared by everybody who wants the same path, a tab in the background lets go of its connections, and small
 * things are asked for at intervals (`every`) instead.
 */

import { aroundWrites, ask, Refusal } from "./api.js";
import { reached, unreached } from "./connection.js";
import { route } from "./route.js";

/**
 * @typedef {{ every?: number, ignoresIndex?: boolean, isUncached?: boolean }} Options `every`: milliseconds between
 *   questions, for paths that cannot block; `ignoresIndex`: the data can change while its index stays the same;
 *   `isUncached`: data from an earlier visit is not shown, because an edit could begin with it
 */

const WAIT = "55s";
const PAUSE_MS_MIN = 250;
const PAUSE_MS_MAX = 15_000;
/** A large answer was much work for the agent, so the next question waits longer. */
const BYTES_PER_MS = 100;
/** Servers of Consul log an error for each call that they do not know. */
const ABSENT_MS = 120_000;
const HURRIED_MS = 500;
const KEPT_MAX = 60;
/** Its answer is an empty text while the servers of the datacenter have no leader. */
const LEADER = "/v1/status/leader";

/** @type {Map<string, Live>} */
const shared = new Map();
/** The blocking queries that have given up their connections. @type {Set<Live>} */
const released = new Set();

/** The errors that are no answer. The others say something, such as that an object is gone or forbidden. */
const FAILURES = ["lost", "leaderless", "refused"];
let reportFailures = () => {};

/** The data of one path. */
export class Live {
  /** @type {any} The last good answer; undefined before the first. */
  data = undefined;
  /** @type {Refusal | null} Why there is no newer answer. */
  error = null;
  index = 0;
  /** Whether the agent has said that ACLs left rows out. */
  isFiltered = false;
  /** How many requests have ended with an answer or an error. */
  outcomes = 0;
  /** @type {{ at: number, blocks: boolean } | null} The request that is under way. */
  #request = null;
  #size = 0;
  #isHurried = false;
  #rights = "";
  /** @type {Set<() => void>} */
  #listeners = new Set();
  /** @type {AbortController | null} */
  #running = null;

  /** @param {string} path @param {Options} options */
  constructor(path, options) {
    this.path = path;
    this.every = options.every ?? 0;
    this.ignoresIndex = options.ignoresIndex ?? false;
  }

  get isWatched() {
    return this.#listeners.size > 0;
  }

  get isLoading() {
    return this.data === undefined && !this.error;
  }

  get isAsking() {
    return this.#request !== null;
  }

  /** Whether it shows an earlier answer, because the latest request failed. */
  get isOld() {
    return Boolean(this.data && this.error);
  }

  /** Whether the latest request got no answer to its question. */
  get hasFailed() {
    return FAILURES.includes(this.error?.trouble ?? "");
  }

  /** Whether a blocking query has held its connection for this long. @param {number} ms */
  hasBlockedFor(ms) {
    return this.#request !== null && this.#request.blocks && performance.now() - this.#request.at >= ms;
  }

  /** @param {() => void} listener @returns {() => void} ends it */
  listen(listener) {
    this.#listeners.add(listener);
    this.resume();
    return () => {
      this.#listeners.delete(listener);
      if (!this.#listeners.size) this.pause();
    };
  }

  resume() {
    if (this.#running || !this.#listeners.size || document.hidden) return;
    this.#running = new AbortController();
    void this.#follow(this.#running.signal);
  }

  pause() {
    this.#running?.abort();
    this.#running = null;
    this.#request = null;
  }

  /** Asks again at once: after a change of our own, or when somebody presses "try again". */
  refresh() {
    this.pause();
    this.index = 0;
    this.resume();
  }

  /** Asks again soon, without giving up a question that is under way: for what is asked at intervals. */
  hurry() {
    this.#isHurried = true;
  }

  /** @param {AbortSignal} signal */
  async #follow(signal) {
    let failures = 0;
    // The agent may have restarted with a lower index while nobody asked; a blocking query would wait in vain.
    let path = this.path;
    while (!signal.aborted) {
      const started = performance.now();
      this.#isHurried = false;
      this.#request = { at: started, blocks: path !== this.path };
      try {
        const answer = await ask(path, { signal });
        if (signal.aborted) return;
        this.#request = null;
        this.outcomes += 1;
        reached();
        failures = 0;
        this.#take(answer);
      } catch (error) {
        if (signal.aborted) return;
        if (!(error instanceof Refusal)) throw error;
        this.#request = null;
        failures = this.#fail(error, failures);
      }
      await this.#rest(this.#pauseAfter(failures, performance.now() - started), signal);
      path = this.#next();
    }
  }

  /** @param {number} ms @param {AbortSignal} signal */
  async #rest(ms, signal) {
    const step = Math.max(HURRIED_MS, this.#size / BYTES_PER_MS);
    for (let left = ms; left > 0 && !signal.aborted; left -= step) {
      await pause(Math.min(left, step), signal);
      if (this.#isHurried && (!this.error || this.error.trouble === "missing")) return;
    }
  }

  #next() {
    if (!this.index || this.every) return this.path;
    const rights = this.#rights && `&rights=${this.#rights}`;
    return `${this.path}${this.path.includes("?") ? "&" : "?"}index=${this.index}${rights}&wait=${WAIT}`;
  }

  /** @param {import("./api.js").Answer} answer */
  #take({ data, index, rights, size, isFiltered }) {
    const isKnown = !this.ignoresIndex && index !== 0 && index === this.index && rights === this.#rights;
    // What depends on the time, such as a verdict on a role, changes without a new index.
    const isSame = this.data !== undefined && !this.error && isKnown && size === this.#size;
    [this.#size, this.isFiltered] = [size, isFiltered];
    this.#rights = rights;
    // An index may go backwards after a restore; then only a fresh start sees everything.
    this.index = index < this.index ? 0 : index;
    if (isSame) return;
    const hadFailed = this.hasFailed;
    this.data = data;
    this.error = null;
    this.#tell();
    if (hadFailed) reportFailures();
  }

  /** @param {Refusal} error @param {number} failures */
  #fail(error, failures) {
    // A computer that wakes up or changes its network breaks the open requests, although the agent is fine.
    if (error.trouble === "lost" && !failures && this.data !== undefined) {
      this.index = 0;
      return 1;
    }
    this.outcomes += 1;
    if (error.trouble === "lost") unreached();
    else reached();
    // What was there stays visible while the agent is away; what is gone or forbidden does not.
    if (["missing", "denied", "absent"].includes(error.trouble))
      this.data = error.trouble === "missing" ? null : undefined;
    const isNew = this.error?.message !== error.message;
    this.error = error;
    this.index = error.trouble === "missing" ? error.index : 0;
    if (isNew) {
      this.#tell();
      reportFailures();
    }
    return this.index ? 0 : failures + 1;
  }

  /** @param {number} failures @param {number} took */
  #pauseAfter(failures, took) {
    if (this.error?.trouble === "absent") return ABSENT_MS;
    // The heartbeat must notice soon that the agent is back.
    const longest = this.path.startsWith(LEADER) ? this.every : PAUSE_MS_MAX;
    if (failures) return Math.min(longest, 500 * 2 ** failures) * (0.75 + Math.random() / 2);
    if (this.every || !this.index) return this.every || 5000;
    return Math.max(PAUSE_MS_MIN, Math.min(PAUSE_MS_MAX, this.#size / BYTES_PER_MS)) - took;
  }

  #tell() {
    for (const listener of [...this.#listeners]) listener();
  }
}

/** @param {string} path @param {Options} [options] */
export function live(path, options = {}) {
  const own = `${path.includes("?") ? "&" : "?"}dc=${encodeURIComponent(route().dc)}`;
  const full = /[?&]dc=/.test(path) ? path : path + own;
  // Who waits for changes must not be given another page's questions at intervals.
  const name = `${options.every ?? 0} ${full}`;
  if (options.isUncached && !shared.get(name)?.isWatched) shared.delete(name);
  const found = shared.get(name) ?? new Live(full, options);
  // Last used, last forgotten: what was seen a moment ago is there at once when somebody goes back.
  shared.delete(name);
  shared.set(name, found);
  for (const [old, query] of shared) {
    if (shared.size <= KEPT_MAX) break;
    if (!query.isWatched && query !== found) shared.delete(old);
  }
  return found;
}

/** The leader's address. Its regular answers show that the agent works. */
export function heartbeat() {
  return live(LEADER, { every: 5000 });
}

/** The watched queries whose latest request has failed, whichever part of the page watches them. */
export function failedQueries() {
  return [...shared.values()].filter((query) => query.isWatched && query.hasFailed);
}

/** @param {() => void} listener is called when `failedQueries` may have changed */
export function onFailures(listener) {
  reportFailures = listener;
}

/** Gives up all open requests, and asks again. */
export function restartAll() {
  pauseAll();
  resumeAll();
}

/** Pauses the blocking queries that have held a connection for this long, until `resumeReleased`. @param {number} ms */
export function releaseConnections(ms) {
  for (const query of shared.values()) {
    if (!query.hasBlockedFor(ms)) continue;
    query.pause();
    released.add(query);
  }
}

export function resumeReleased() {
  for (const query of released) query.resume();
  released.clear();
}

/** After a login everything may look different. */
export function forgetAll() {
  pauseAll();
  shared.clear();
  released.clear();
}

/** After a change of our own, whoever shows its result asks at once. @param {string} start of the paths */
export function refresh(start) {
  for (const query of shared.values()) if (query.path.startsWith(start)) query.refresh();
}

function pauseAll() {
  for (const query of shared.values()) query.pause();
}

function resumeAll() {
  for (const query of shared.values()) query.resume();
}

document.addEventListener("visibilitychange", () => (document.hidden ? pauseAll() : resumeAll()));

// With several windows open every connection may be taken: a write must not wait for a blocking query to end.
// The heartbeat goes on, because a write to a frozen agent never ends.
aroundWrites(() => {
  const beat = heartbeat();
  for (const query of shared.values()) if (query !== beat) query.pause();
  return resumeAll;
});

/** @param {number} ms @param {AbortSignal} signal @returns {Promise<void>} */
function pause(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    signal.addEventListener("abort", end);
  });
}
