/** One request to the agent, with the datacenter and the token, and errors sorted by what one can do about them. */

import { cluster } from "./connection.js";
import { plain, TOKEN_UNKNOWN, unreachablePrimary } from "./messages.js";
import { fitsAPath, route } from "./route.js";
import { settings } from "./settings.js";
import { token } from "./token.js";

/** @typedef {"lost" | "denied" | "missing" | "leaderless" | "off" | "meshless" | "absent" | "refused"} Trouble absent: the servers lack it */
/** @typedef {{ method?: string, body?: unknown, signal?: AbortSignal, isRead?: boolean, isForWrite?: boolean,
 *   secret?: string }} Options `secret`: a token to use instead of the login's;
 *   `isRead`: it changes nothing, whatever its method; `isForWrite`: a write depends on this read, so it is never stale */
/** @typedef {{ data: any, index: number, rights: string, size: number, isFiltered: boolean }} Answer
 *   rights: a hash of the token's, which the index does not cover; filtered: ACLs left rows out */

/** Where everything is forbidden that no rule allows, lists simply leave out what one may not see. */
export const access = { isClosed: false };

export const OWN_TOKEN = "/v1/acl/token/self";
/** The objects that are written in the primary datacenter. A replica may lag behind, and has indexes of its own. */
export const REPLICATED = /^\/v1\/(config|connect\/intentions|acl\/(policy|role|token))(\/|$)/;

export class Refusal extends Error {
  /** @param {Trouble} trouble @param {string} text @param {number} [index] */
  constructor(trouble, text, index = 0) {
    super(text);
    this.trouble = trouble;
    this.index = index;
  }

  /** Whether the servers do not know the request's token. */
  get isOfUnknownToken() {
    return this.message === TOKEN_UNKNOWN;
  }
}

let reportUnknownToken = () => {};

/** @param {() => void} listener is called when a request fails because the servers do not know its token */
export function onUnknownToken(listener) {
  reportUnknownToken = listener;
}

/**
 * Builds a path, encoding whatever is filled in: url`/v1/health/service/${name}`.
 * @param {TemplateStringsArray} fixed
 * @param {...(string | number)} filled
 */
export function url(fixed, ...filled) {
  return String.raw({ raw: fixed }, ...filled.map((value) => segment(String(value))));
}

export const NO_PATH = "A name with //, . or .. or a leading slash cannot be used in a URL.";

/** @param {string} key */
export function keyUrl(key) {
  if (!fitsAPath(key)) throw new Refusal("refused", NO_PATH);
  return `/v1/kv/${key.split("/").map(segment).join("/")}`;
}

/**
 * Browsers resolve `..` even when it is encoded, which would turn a request into another one.
 * @param {string} text
 */
function segment(text) {
  if (text === "." || text === "..") throw new Refusal("refused", `“${text}” cannot be used in a URL`);
  return encodeURIComponent(text);
}

/** Called before a write; what it returns is called after it. @type {() => () => void} */
let makeRoom = () => () => {};

/** @param {() => () => void} step */
export function aroundWrites(step) {
  makeRoom = step;
}

/** @param {string} path @param {Options} [options] @returns {Promise<Answer>} */
export async function ask(path, options = {}) {
  const isRead = options.isRead || (options.method ?? "GET") === "GET";
  if (isRead && !options.isForWrite) return exchange(path, options);
  const done = makeRoom();
  try {
    return await exchange(path, options);
  } finally {
    done();
  }
}

/** @param {string} path @param {Options} options @returns {Promise<Answer>} */
async function exchange(path, options) {
  const { answer, text } = await send(path, options);
  access.isClosed = answer.headers.get("X-Consul-Default-Acl-Policy") === "deny";
  const index = Number(answer.headers.get("X-Consul-Index") ?? 0);
  const isJson = answer.headers.get("Content-Type")?.startsWith("application/json");
  // 429 is autopilot's way to say "not healthy", and 409 a rollback's to say "not possible", with a body like any other.
  if (answer.ok || ([409, 429].includes(answer.status) && isJson)) {
    const isFiltered = answer.headers.has("X-Consul-Results-Filtered-By-Acls");
    const rights = answer.headers.get("X-Pyconsul-Rights") ?? "";
    const data = isJson ? parsed(withExactFlags(path, text)) : text;
    return { data, index, rights, size: text.length, isFiltered };
  }
  if (answer.status === 410 && isJson) throw new Refusal("absent", parsed(text).Reason);
  if (answer.status === 403 && text.includes("ACL not found")) await refuseAsNotFound(path, options, text);
  const message = unreachablePrimary(text, primaryOf(path, options)) || plain(text) || unexplained(answer.status, path);
  throw new Refusal(troubleOf(answer.status, text), message, index);
}

/** The primary datacenter, if a secondary is shown and this request goes on to it. @param {string} path @param {Options} options */
function primaryOf(path, { method = "GET", isRead, isForWrite }) {
  const { pathname, searchParams } = new URL(path, location.origin);
  const isWrite = method !== "GET" && !isRead;
  const target = isWrite ? settings.primaryDatacenter : isForWrite && searchParams.get("dc");
  return target && target !== route().dc && REPLICATED.test(pathname) ? target : "";
}

/**
 * The API has the same words for an unknown caller as for a token or policy that is gone. Throws what they mean here.
 * @param {string} path @param {Options} options @param {string} text
 */
async function refuseAsNotFound(path, { signal, secret = token() }, text) {
  const isOwnToken = path.startsWith(OWN_TOKEN);
  if (/^\/v1\/acl\/[\w-]+\//.test(path) && !isOwnToken) {
    // A token that may read the object may also read this list, which fails only for an unknown caller.
    await exchange("/v1/acl/policies", { signal, secret });
    throw new Refusal("missing", plain(text));
  }
  if (!secret) return;
  if (!isOwnToken && secret === token()) reportUnknownToken();
  throw new Refusal("denied", TOKEN_UNKNOWN);
}

/**
 * A key's flags have 64 bits, a number here 53: large ones, as those of locks, become text and are written back as read.
 * @param {string} path
 * @param {string} text
 */
function withExactFlags(path, text) {
  return /^\/v1\/(kv|changes)\b/.test(path) ? text.replace(/("Flags": ?)(\d{16,})/g, '$1"$2"') : text;
}

/** @param {string} text */
function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    throw new Refusal("lost", "The agent's response is incomplete.");
  }
}

/** What to say of a refusal that has no text. @param {number} status @param {string} path */
function unexplained(status, path) {
  if (status === 400 && /(?! )[\p{C}\p{Z}]/u.test(decodeURIComponent(path)))
    return "This name has an unprintable character. The agent accepts it only with disable_http_unprintable_char_filter.";
  return `The agent returned ${status}.`;
}

/** @param {string} path @param {unknown} [body] */
export async function put(path, body) {
  return (await ask(path, { method: "PUT", body })).data;
}

/** @param {string} path */
export async function remove(path) {
  return (await ask(path, { method: "DELETE" })).data;
}

/** @param {string} path @param {Options} options */
async function send(path, { method = "GET", body, signal, isForWrite, secret = token() }) {
  const address = new URL(path, location.origin);
  const { dc } = route();
  if (dc && !address.searchParams.has("dc")) address.searchParams.set("dc", dc);
  if (!cluster.isLed && method === "GET" && !isForWrite) address.searchParams.set("stale", "");
  /** @type {Record<string, string>} */
  const headers = secret ? { "X-Consul-Token": secret } : {};
  // Shows that this is no other site's request, also behind a proxy that rewrites Host. The agent also keeps the
  // secrets of enrollment's tokens out of its responses to such a request.
  headers["X-Requested-With"] = "pyconsul";
  const content =
    body === undefined || body instanceof Uint8Array || typeof body === "string" ? body : JSON.stringify(body);
  try {
    const answer = await fetch(address, {
      method,
      headers,
      body: /** @type {BodyInit | undefined} */ (content),
      signal,
      cache: "no-store",
    });
    // The connection may break in the body too.
    return { answer, text: await answer.text() };
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Refusal("lost", "The agent is not responding.");
  }
}

/** @param {number} status @param {string} text @returns {Trouble} */
function troubleOf(status, text) {
  if (status === 403) return "denied";
  if (status === 404) return "missing";
  if (status === 401 && text.includes("ACL support disabled")) return "off";
  if (text.includes("Connect must be enabled")) return "meshless";
  if (status === 501 || text.includes("rpc: can't find")) return "absent";
  if (status === 502 || status === 504) return "lost";
  return text.includes("No cluster leader") ? "leaderless" : "refused";
}
