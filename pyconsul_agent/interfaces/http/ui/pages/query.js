/** One prepared query, and what it answers right now. */

import { ask, put, Refusal, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { serviceNames } from "../model/catalog.js";
import { contentOf } from "../model/content.js";
import { readCurrent } from "../model/current.js";
import { keptDraft, pageDraft } from "../model/draft.js";
import { QUERY_FIELDS } from "../model/forms.js";
import { may } from "../model/rights.js";
import { count, moment } from "../model/words.js";
import { confirmed } from "../parts/dialog.js";
import { documentForm } from "../parts/document.js";
import { addressOf } from "../parts/instance.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { whenEditable } from "../parts/states.js";
import { inWords, QUERIES } from "./queries.js";

/** @typedef {{ Datacenter: string, Failovers: number, Nodes: import("../model/types.js").Instance[], at: number }} Result */

const TOKEN_HIDDEN =
  "This query has a token that only acl:write may read, and a save replaces it. In the JSON, enter the token's secret, or remove Token to run the query with each caller's token.";
const UP = () => ({ href: to("queries"), label: "Prepared queries" });
const START = { Name: "", Service: { Service: "", OnlyPassing: true, Failover: { NearestN: 2 } }, DNS: { TTL: "10s" } };

/** @type {import("../core/page.js").PageMaker} */
export function queryPage(page) {
  const [id] = page.route.rest;
  return id === "create" ? newQuery(page) : knownQuery(page, id);
}

/** @param {import("../core/page.js").Page} page */
function newQuery(page) {
  page.title = "New query";
  const send = async (/** @type {object} */ query) => {
    const { data } = await ask(QUERIES, { method: "POST", body: query });
    go(to("queries", data.ID));
  };
  const draft = pageDraft("new-query", { noun: "query", start: START, send }, page.redraw);
  const names = serviceNames(page);
  return () => [
    pageHead({ up: UP(), title: "New query" }),
    documentForm({
      label: "Query",
      fields: QUERY_FIELDS,
      services: names(),
      draft,
      action: "Store it",
    }),
  ];
}

/** @param {import("../core/page.js").Page} page @param {string} id */
function knownQuery(page, id) {
  const path = url`/v1/query/${id}`;
  const source = page.watch(path, { isUncached: true });
  const names = serviceNames(page);
  const draft = pageDraft(
    `query/${id}`,
    {
      noun: "query",
      content: ([{ ID, ...query }]) => contentOf(query),
      read: () => readCurrent(path),
      send(query) {
        if (query.Token === "<hidden>") throw new Refusal("refused", TOKEN_HIDDEN);
        return put(path, query);
      },
    },
    page.redraw,
  );
  /** The last result, with the version of the query that it belongs to. @type {{ result: Result, version: number } | null} */
  let last = null;
  const version = () => source.data?.[0].ModifyIndex;
  const run = () =>
    attempt(async () => {
      const asked = version();
      last = { result: { ...(await ask(url`/v1/query/${id}/execute`)).data, at: Date.now() }, version: asked };
      page.redraw();
    }, "The query has run");
  return () =>
    whenEditable(draft, source, { up: UP(), title: "Query" }, ([query]) => {
      page.title = query.Name || "Query";
      const result = last?.version === version() ? last?.result : null;
      return [
        pageHead({
          up: UP(),
          title: query.Name || id,
          about: inWords(query),
          actions: query.Template?.Type ? null : h("button", { type: "button", onclick: run }, "Run it"),
        }),
        result &&
          h(
            "section",
            { class: "result", key: "result", role: "status" },
            h("h2", null, resultInWords(result)),
            h(
              "ul",
              { class: "lines" },
              result.Nodes.map((instance) =>
                h(
                  "li",
                  { key: instance.Node.Node + instance.Service.ID },
                  h("a", { href: to("nodes", instance.Node.Node, "service-instances") }, instance.Node.Node),
                  h("code", null, addressOf(instance)),
                ),
              ),
            ),
          ),
        documentForm({
          label: "Query",
          fields: QUERY_FIELDS,
          services: names(),
          draft,
          action: "Save",
          // A query without a name belongs to whoever knows its ID.
          isReadOnly: Boolean(query.Name || query.Template?.Type) && !may("query", query.Name),
          others: h(
            "button",
            { type: "button", class: "danger", onclick: () => void forget(id, query.Name) },
            "Delete",
          ),
        }),
      ];
    });
}

/** @param {string} id @param {string} name */
async function forget(id, name) {
  const isSure = await confirmed({
    title: `Delete the query ${name || id}?`,
    text: h("p", null, name ? `${name}.query.consul will no longer resolve.` : "Clients that use its ID get an error."),
    action: "Delete the query",
  });
  if (isSure && (await attempt(() => remove(url`/v1/query/${id}`), "The query was deleted"))) {
    keptDraft(`query/${id}`)?.discard();
    refresh(QUERIES);
    go(to("queries"));
  }
}

/** @param {Result} result */
function resultInWords({ Nodes, Datacenter, Failovers, at }) {
  return `${count(Nodes.length, "instance")} from ${Datacenter}${Failovers ? `, after ${count(Failovers, "failover")}` : ""}, at ${moment(at)}`;
}
