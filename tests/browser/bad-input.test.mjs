/** What users and programs put into the cluster stays text, and what goes wrong meanwhile is said. */

import assert from "node:assert/strict";
import {
  MARKUP,
  agent,
  ask,
  browse,
  deregister,
  open,
  isFull,
  register,
  save,
  settled,
  summaryOf,
  until,
  visit,
} from "./browser.mjs";

browse("markup in every field stays text on every page", async (page) => {
  const node = `node ${MARKUP}`;
  const service = `service ${MARKUP}`;
  await register(node, {
    SkipNodeUpdate: false,
    NodeMeta: { meta: MARKUP },
    Service: { ID: `id ${MARKUP}`, Service: service, Tags: [MARKUP], Meta: { meta: MARKUP }, Address: MARKUP, Port: 1 },
    Checks: [
      { Node: node, CheckID: "a", Name: MARKUP, Notes: MARKUP, Output: MARKUP, Status: "critical" },
      {
        Node: node,
        CheckID: `b ${MARKUP}`,
        Name: MARKUP,
        Output: MARKUP,
        Status: "warning",
        ServiceID: `id ${MARKUP}`,
      },
    ],
  });
  const session = await ask("/v1/session/create", "PUT", { Name: MARKUP, Node: node, Checks: [], NodeChecks: [] });
  const key = `markup/${MARKUP}`;
  await ask(`/v1/kv/${encodeURIComponent(key)}?acquire=${session.ID}`, "PUT", MARKUP);
  await ask("/v1/connect/intentions/exact?source=markup&destination=web", "PUT", {
    Action: "deny",
    Description: MARKUP,
  });
  const query = await ask("/v1/query", "POST", { Name: "markup", Service: { Service: service, Tags: [MARKUP] } });
  await ask("/v1/config", "PUT", {
    Kind: "proxy-defaults",
    Name: "global",
    Config: { protocol: "http", [MARKUP]: MARKUP },
  });

  const name = encodeURIComponent;
  const pages = [
    "overview",
    "services",
    `services/${name(service)}/instances`,
    `services/${name(service)}/timeline`,
    `services/${name(service)}/topology`,
    "nodes",
    `nodes/${name(node)}/health-checks`,
    "kv",
    "kv/markup/",
    `kv/markup/${name(MARKUP)}/edit`,
    "intentions",
    "intentions/markup:web",
    "config",
    "config/proxy-defaults/global",
    "history",
    `history?kind=kv&about=${name(MARKUP)}&since=${name(MARKUP)}&actor=${name(MARKUP)}`,
    "queries",
    `queries/${query.ID}`,
  ];
  let seen = 0;
  for (const path of pages) {
    await visit(page, path);
    assert.equal(await page.locator("x-evil, img").count(), 0, `${path} has an element from data`);
    seen += (await page.evaluate(() => document.body.textContent.includes("x-evil"))) ? 1 : 0;
  }
  assert.ok(seen >= 7, `only ${seen} pages showed the text`);

  await ask(`/v1/kv/${encodeURIComponent(key)}`, "DELETE");
  await ask(`/v1/session/destroy/${session.ID}`, "PUT");
  await ask("/v1/connect/intentions/exact?source=markup&destination=web", "DELETE");
  await ask(`/v1/query/${query.ID}`, "DELETE");
  await ask("/v1/config", "PUT", { Kind: "proxy-defaults", Name: "global", Config: { protocol: "http" } });
  await deregister(node);
});

browse("text that runs from right to left turns nothing around it", async (page) => {
  // U+202E would reverse all that follows it on the line.
  await register("bidi", {
    SkipNodeUpdate: false,
    Service: { ID: "bidi-1", Service: "bidi", Tags: ["\u202eabc"], Meta: { owner: "\u202eops" } },
  });
  await open(page, "services/bidi/instances");
  await page.locator(".facts").waitFor();
  const parts = await page
    .locator(".facts dt, .facts dd, .tag")
    .evaluateAll((all) => all.map((element) => getComputedStyle(element).unicodeBidi));
  assert.ok(parts.length > 3 && parts.every((part) => part === "isolate"), parts.join());
  await deregister("bidi");
});

browse("a name that no address can hold never leads to another key or folder", async (page) => {
  const keys = ["twin/a", "twin//a", "twin/x/../a"];
  await ask(
    "/v1/txn",
    "PUT",
    keys.map((Key) => ({ KV: { Verb: "set", Key, Value: btoa(Key) } })),
  );
  await open(page, "kv/twin/");
  await page.locator(".tree a[href$='twin%2F%2F']").click();
  await page.getByRole("heading", { name: "twin// cannot be opened here" }).waitFor();
  for (const key of keys.slice(1)) {
    await page.getByPlaceholder("Search every key").fill(key);
    await page.locator(`.tree a[href$='${encodeURIComponent(key)}']`).click();
    await page.getByRole("heading", { name: `${key} cannot be opened here` }).waitFor();
  }
  await ask("/v1/kv/twin/?recurse", "DELETE");
});

browse("tidying JSON changes nothing but its white space", async (page) => {
  await ask("/v1/kv/trial/tidy", "PUT", String.raw`{"id":12345678901234567891, "2":[1.0,{ }],"1":"a\", [b"}`);
  await open(page, "kv/trial/tidy/edit");
  await page.getByRole("button", { name: "Tidy up" }).click();
  await page.getByRole("button", { name: "Discard my changes" }).waitFor();
  assert.equal(
    await page.getByLabel("Value of trial/tidy").inputValue(),
    '{\n  "id": 12345678901234567891,\n  "2": [\n    1.0,\n    {}\n  ],\n  "1": "a\\", [b"\n}',
  );
  await page.getByRole("button", { name: "Discard my changes" }).click();
});

browse("control characters and binary values are shown, not edited", async (page) => {
  await ask("/v1/kv/trial/control", "PUT", new Uint8Array([104, 105, 0, 27, 91, 51, 49, 109]));
  await open(page, "kv/trial/control/edit");
  await page.getByText("This value is binary, so it is read-only here.").waitFor();
  await page.getByText("68 69 00 1b 5b 33 31 6d").waitFor();
});

browse("a value of 512 KB is edited, and one byte more is refused with the reason", async (page) => {
  const text = "0123456789abcdef".repeat(32_768);
  await ask("/v1/kv/trial/large", "PUT", text);
  await open(page, "kv/trial/large/edit");
  const value = page.getByLabel("Value of trial/large");
  assert.equal((await value.inputValue()).length, 524_288);
  await value.press("Control+End");
  await value.press("Backspace");
  await save(page);
  await page.getByText("trial/large was stored").waitFor();
  assert.equal((await ask("/v1/kv/trial/large?raw")).length, 524_287);
  await value.press("Control+End");
  await page.keyboard.type("xy");
  await save(page);
  assert.match(await page.getByRole("alert").textContent(), /too large|exceeds/);
  await ask("/v1/kv/trial/large", "DELETE");
});

browse("an agent that comes back with a lower index is followed on", async (page) => {
  let [name, index] = ["before", 900];
  /** Blocking queries, to be answered at the restart. */
  const waiting = [];
  await page.route("**/health-summary*", async (route) => {
    const asked = Number(new URL(route.request().url()).searchParams.get("index") ?? 0);
    if (asked >= index) await new Promise((resolve) => void waiting.push(resolve));
    await route.fulfill({
      json: summaryOf([{ Name: name, Nodes: ["n"], Instances: 1 }]),
      headers: { "X-Consul-Index": String(index) },
    });
  });
  await open(page, "services");
  await page.getByRole("link", { name: "before" }).waitFor();
  await until(() => waiting.length === 1, "a blocking query");
  [name, index] = ["after", 12];
  waiting[0]();
  await page.getByRole("link", { name: "after" }).waitFor();
  await until(() => waiting.length === 2, "another one");
  [name, index] = ["later", 13];
  waiting[1]();
  await page.getByRole("link", { name: "later" }).waitFor();

  const hide = (value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  };
  await page.evaluate(hide, true);
  [name, index] = ["unseen", 5];
  await page.evaluate(hide, false);
  await page.getByRole("link", { name: "unseen" }).waitFor();
  await page.unrouteAll({ behavior: "ignoreErrors" });
});

browse("an answer that is cut short is asked for again", async (page) => {
  const cut = (route) => route.fulfill({ contentType: "application/json", body: '[{"Name":' });
  await page.route("**/health-summary*", cut, { times: 1 });
  await open(page, "services");
  await page.locator(".rows .row").first().waitFor();
});

browse("a long name leaves room beside it, and an unprintable one is explained", async (page) => {
  await register("odd", {
    SkipNodeUpdate: false,
    Service: { ID: "odd", Service: `a\u0007${"x".repeat(200)}` },
    Check: { Name: "odd", ServiceID: "odd", Status: "critical" },
  });
  await open(page, "overview");
  const line = page.locator(".trouble", { hasText: "xxxx" });
  assert.ok((await line.getByText("0 of 1 healthy").boundingBox()).width > 80);
  await line.getByRole("link").first().click();
  await page.locator(".empty").getByText("This name has an unprintable character.").waitFor();
  await deregister("odd");
});

if (isFull)
  browse("a page that stays open keeps no more than it shows", async (page, context) => {
    const client = await context.newCDPSession(page);
    // The page keeps polling between a collection and the count, which then includes new garbage. Hence the minimum.
    const counted = async () => {
      await settled(page);
      const samples = [];
      for (let round = 0; round < 5; round += 1) {
        await client.send("HeapProfiler.collectGarbage");
        samples.push(await client.send("Memory.getDOMCounters"));
      }
      const least = (name) => Math.min(...samples.map((sample) => sample[name]));
      return { nodes: least("nodes"), jsEventListeners: least("jsEventListeners") };
    };
    await register("app-01", { Check: { Node: "app-01", CheckID: "long", Name: "Long", Status: "passing" } });
    const flip = async (Status) => {
      await register("app-01", { Check: { Node: "app-01", CheckID: "long", Name: "Long", Status } });
      await page
        .locator(".changes li", { hasText: "app-01:" })
        .first()
        .filter({ hasText: `→ ${Status}` })
        .waitFor();
    };
    await open(page, "overview");
    await page.locator(".fleet a").first().waitFor();
    await settled(page);
    for (let round = 0; round < 12; round += 1) await flip(round % 2 ? "passing" : "critical");
    const before = await counted();
    for (let round = 0; round < 30; round += 1) await flip(round % 2 ? "passing" : "critical");
    const after = await counted();
    assert.ok(after.nodes < before.nodes * 1.2, `${before.nodes} nodes became ${after.nodes}`);
    assert.ok(
      after.jsEventListeners < before.jsEventListeners * 1.2,
      `${before.jsEventListeners} listeners became ${after.jsEventListeners}`,
    );
    await deregister("app-01", { CheckID: "long" });
  });

browse("addresses that are no names lead nowhere else", async (page) => {
  for (const path of ["services/%2e%2e/instances", "nodes/%2e%2e%2f%2e%2e/x", "services/a%2Fb/instances"]) {
    await page.goto(`${agent}/ui/dc1/${path}`);
    await page.locator("h1, [role=alert]").first().waitFor();
  }
});
