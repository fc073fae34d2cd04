import { to, toKey } from "../core/route.js";
import { h } from "../core/view.js";

/** The folders above a key, as links. @param {string} key */
export function crumbs(key) {
  const folders = key.replace(/\/$/, "").split("/").slice(0, -1);
  return h(
    "nav",
    { class: "crumbs", "aria-label": "Parent folders" },
    h("a", { href: to("kv") }, "Keys"),
    folders.map((name, depth) => [
      " / ",
      h("a", { key: `${depth} ${name}`, href: toKey(`${folders.slice(0, depth + 1).join("/")}/`) }, name),
    ]),
  );
}
