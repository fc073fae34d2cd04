import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { pageHead } from "../parts/page-head.js";

/** @type {import("../core/page.js").PageMaker} */
export function unknownPage(page) {
  page.title = "Not found";
  return () => [
    pageHead({
      title: "There is no such page",
      about: "The address may be mistyped, or refer to something that this agent does not have.",
    }),
    h("p", null, h("a", { href: to("overview") }, "Go to the overview")),
  ];
}
