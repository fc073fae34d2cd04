/**
 * Knows whether the data on the page is current.
 *
 * A blocking query proves nothing: it is as silent in a quiet cluster as at a frozen agent. The evidence is the
 * heartbeat, a request for the leader that does not block.
 */

import { cluster, connection } from "./connection.js";
import { heartbeat, releaseConnections, restartAll, resumeReleased } from "./live.js";

/** @typedef {"lost" | "leaderless" | "unconfirmed" | ""} Doubt unconfirmed: the agent responds, but its servers do not */

const TICK_MS = 1000;
/** A tick that is this late means that the computer slept. */
const SLEPT_MS = 10_000;
/** How long the heartbeat may wait until blocking queries give up their connections, and until the data counts as old. */
const CROWDED_MS = 7000;
const SILENT_MS = 20_000;
/** A request may hang for good on a connection that a router has dropped. */
const RETRY_MS = 40_000;
const BLOCKED_MS_MAX = 90_000;

/** @type {Doubt} */
let current = "";
/** @type {Set<(before: Doubt) => void>} */
const listeners = new Set();

/** Why the data is old; empty while it is current. */
export function doubt() {
  return current;
}

/** The same as a sentence. */
export function whyOld() {
  return {
    "": "",
    lost: "The agent is not responding.",
    leaderless: "The cluster has no leader.",
    unconfirmed: "The agent gets no response from its servers.",
  }[current];
}

/** @param {(before: Doubt) => void} listener @returns {() => void} ends it */
export function onDoubt(listener) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

/** Keeps `doubt` up to date for the datacenter that is shown, until `frame` stops. @param {import("./page.js").Page} frame */
export function watchFreshness(frame) {
  const beat = heartbeat();
  let leader = beat.data;
  let outcomes = beat.outcomes;
  /** How long the heartbeat has waited while the page was visible and the computer awake. */
  let waitedMs = 0;
  let tickedAt = Date.now();

  const judge = () => {
    if (beat.outcomes !== outcomes) {
      outcomes = beat.outcomes;
      if (waitedMs >= SILENT_MS) restartAll();
      waitedMs = 0;
      if (leader !== beat.data && (leader !== undefined || beat.data === "" || !cluster.isLed)) {
        // What waits for the previous leader is asked again, and without a leader in another way.
        cluster.isLed = beat.data !== "";
        restartAll();
      }
      leader = beat.data;
    }
    announce(doubtOf(beat, waitedMs));
  };

  const tick = () => {
    const elapsed = Date.now() - tickedAt;
    tickedAt += elapsed;
    if (elapsed > SLEPT_MS || elapsed < 0) restartAll();
    else if (beat.isAsking && beat.outcomes === outcomes) {
      if ((waitedMs % RETRY_MS) + elapsed >= RETRY_MS) beat.refresh();
      waitedMs += elapsed;
    }
    judge();
    // All windows share six connections. If blocking queries hold them all, the heartbeat waits in the browser and
    // never reaches the agent. Every window then sees the same delay and lets go, so each heartbeat gets through in time.
    releaseConnections(waitedMs >= CROWDED_MS ? 0 : BLOCKED_MS_MAX);
    if (waitedMs < CROWDED_MS) resumeReleased();
  };

  const clock = setInterval(tick, TICK_MS);
  frame.onStop(() => clearInterval(clock));
  frame.onStop(beat.listen(judge));
}

/** @param {import("./live.js").Live} beat @param {number} waitedMs @returns {Doubt} */
function doubtOf(beat, waitedMs) {
  if (connection.isLost || beat.error?.trouble === "lost") return "lost";
  if (waitedMs >= SILENT_MS) return Date.now() - connection.lastHeard >= CROWDED_MS ? "lost" : "unconfirmed";
  if (beat.data === "" || beat.error?.trouble === "leaderless") return "leaderless";
  return beat.error && beat.error.trouble !== "denied" ? "unconfirmed" : "";
}

/** @param {Doubt} found */
function announce(found) {
  const before = current;
  current = found;
  if (found !== before) for (const listener of [...listeners]) listener(before);
}
