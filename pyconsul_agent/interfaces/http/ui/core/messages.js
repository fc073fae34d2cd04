/** Turns the agent's error texts, which follow Consul's, into sentences for people. */

import { settings } from "./settings.js";

export const LOGIN_ADVICE = settings.isEnrolled
  ? "Run pyconsul ui again, or log in with another token."
  : "Log in with another token.";
export const TOKEN_UNKNOWN = `The servers do not know your token: it has expired or was deleted. ${LOGIN_ADVICE}`;

/** @param {string} text */
export function plain(text) {
  return (
    badRule(text) ??
    badDuration(text) ??
    text
      .replace(/^(rpc error making call: |Bad request: |raft apply failed: |apply failed: )+/, "")
      .replace(/^\d+ errors? occurred:\s*\* /, "")
      .trim()
  );
}

/** Names the primary datacenter if the servers could not reach it. @param {string} text @param {string} primary */
export function unreachablePrimary(text, primary) {
  const isUnreachable = /rpc error getting client|No path to datacenter|Remote DC has no server/.test(text);
  const sentence = `The primary datacenter ${primary}, where this is stored, cannot be reached. (${plain(text)})`;
  return primary && isUnreachable ? sentence : "";
}

/** The agent prints the rule as a Go struct. @param {string} text */
function badRule(text) {
  const found =
    /Invalid (\w+) (intentions )?policy: &acl\.\w+\{\w+:(".*?"), Policy:(".*?")(?:, Intentions:(".*?"))?[,}]/.exec(
      text,
    );
  if (!found) return null;
  const [, kind, isOfIntentions, name, policy, intentions] = found;
  const setting = isOfIntentions ? `intentions = ${intentions}` : `policy = ${policy}`;
  const levels = kind.startsWith("key") ? "read, list, write or deny" : "read, write or deny";
  return `The rule ${kind} ${name} has ${setting}. Use ${levels}.`;
}

/** @param {string} text */
function badDuration(text) {
  const [, duration] = /(?:(?:unknown|missing) unit .*?in|time: invalid) duration "(.*?)"/.exec(text) ?? [];
  return duration ? `“${duration}” is not a duration. Use s, m or h, such as 90s, 15m, or 24h for a day.` : null;
}
