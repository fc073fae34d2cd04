/**
 * Where we are: Consul's own addresses, `/ui/<datacenter>/<section>/<rest>`, by the History API.
 */

/** @typedef {{ dc: string, section: string, rest: string[], query: URLSearchParams }} Route */

const base = document.documentElement.dataset.base || "/ui/";
/** @type {() => void} */
let moved = () => {};

/** @returns {Route} */
export function route() {
  const parts = location.pathname.slice(base.length).split("/").map(decoded);
  const [dc = "", section = "", ...rest] = parts;
  return { dc, section, rest, query: new URLSearchParams(location.search) };
}

/**
 * The address of a page of the present datacenter. Every part is encoded; parts may hold slashes only as `folder()`.
 * @param {...string} parts
 */
export function to(...parts) {
  return toDatacenter(route().dc, ...parts);
}

/** @param {string} dc @param {...string} parts */
export function toDatacenter(dc, ...parts) {
  return base + [dc, ...parts].map(encodeURIComponent).join("/");
}

/** The address of the history with these filters. @param {Record<string, string>} filters */
export function toHistory(filters, dc = route().dc) {
  const query = new URLSearchParams(Object.entries(filters).filter(([, value]) => value));
  return toDatacenter(dc, "history") + (query.size ? `?${query}` : "");
}

/**
 * A key's address keeps its slashes, as Consul's does.
 * @param {string} key
 * @param {string} [after]
 */
export function toKey(key, after = "") {
  const keys = toDatacenter(route().dc, "kv");
  if (!fitsAPath(key)) return `${keys}/?${new URLSearchParams({ key })}`;
  return `${keys}/${key.split("/").map(encodeURIComponent).join("/")}${after}`;
}

/**
 * Browsers resolve `.` and `..`, and the agent redirects `//`: such a path would lead to another key.
 * @param {string} key
 */
export function fitsAPath(key) {
  return !/(^|\/)(\/|\.\.?(\/|$))/.test(key);
}

/** @param {string} address @param {{ replace?: boolean }} [options] */
export function go(address, { replace = false } = {}) {
  if (replace) history.replaceState(history.state, "", address);
  else {
    history.replaceState({ scroll: scrollY }, "");
    history.pushState({ scroll: 0 }, "", address);
  }
  moved();
}

/**
 * Keeps a page's own choices (search, filter) in its address, so that they survive reloading and can be sent around.
 * @param {Record<string, string | undefined>} values
 * @param {string} [path] another address of the same page
 */
export function remember(values, path = location.pathname) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(values)) {
    if (value) query.set(name, value);
    else query.delete(name);
  }
  history.replaceState(history.state, "", path + (query.size ? `?${query}` : ""));
}

/**
 * Calls `listener` at every change of address, and turns clicks on our own links into such changes.
 * @param {() => void} listener
 */
export function follow(listener) {
  moved = listener;
  history.scrollRestoration = "manual";
  addEventListener("popstate", listener);
  document.addEventListener("click", (event) => {
    const link = event.target instanceof Element ? event.target.closest("a") : null;
    if (
      !link ||
      event.defaultPrevented ||
      event.button ||
      event.metaKey ||
      event.ctrlKey ||
      event.shiftKey ||
      event.altKey
    )
      return;
    if (link.target || link.origin !== location.origin || !link.pathname.startsWith(base)) return;
    event.preventDefault();
    go(link.pathname + link.search);
  });
}

/** @param {string} part */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}
