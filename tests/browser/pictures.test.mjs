/** The pictures of docs/guides/ui.md: taken in the full run, and stored where PICTURES says. */

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { ask, browse, isFull, open, PHONE, register, settled } from "./browser.mjs";

const { PICTURES = "" } = process.env;
const SIZE_MAX = 130_000;

/** Five minutes of a cluster's life, so that the stored pictures have a past. */
async function live() {
  const checkOf = async (service) =>
    (await ask(`/v1/health/checks/${service}`)).find((check) => check.Status !== "passing");
  const [payments, checkout] = [await checkOf("payments"), await checkOf("checkout")];
  const set = (check, Status) => register(check.Node, { Check: { ...check, Status } });
  const settings = JSON.parse(await ask("/v1/kv/config/payments/settings.json?raw"));
  await set(checkout, "passing");
  for (let step = 1; step <= 60; step += 1) {
    await ask("/v1/kv/deploy/heartbeat", "PUT", String(step));
    if (step === 20) await ask("/v1/operator/raft/transfer-leader", "POST");
    if (step % 25 === 0)
      await ask("/v1/kv/config/payments/settings.json", "PUT", JSON.stringify({ ...settings, workers: step }, null, 2));
    if (step >= 30 && step < 48 && step % 3 === 0) await set(payments, step % 2 ? "critical" : "passing");
    if (step === 47) await set(checkout, "critical");
    await sleep(5000);
  }
}

if (PICTURES) await live();

for (const [name, path, options] of [
  ["overview", "overview", {}],
  ["service", "services/checkout/topology", {}],
  ["keys", "kv/config/payments/settings.json/edit", { colorScheme: "dark" }],
  ["phone", "services", { ...PHONE, deviceScaleFactor: 2 }],
]) {
  if (isFull || PICTURES)
    browse(
      `a picture of ${name}`,
      async (page) => {
        await page.route("**/status/diagnosis*", withoutFolder);
        await open(page, path);
        await settled(page);
        const picture = await webp(page, await page.screenshot());
        assert.ok(picture.length < SIZE_MAX, `${picture.length} bytes`);
        if (PICTURES) await writeFile(`${PICTURES}/${name}.webp`, picture);
      },
      options,
    );
}

/** A finding names a certificate in the temporary folder of this run, which is of no use in the manual. */
async function withoutFolder(route) {
  const text = JSON.stringify(await ask("/v1/status/diagnosis"));
  await route.fulfill({ contentType: "application/json", body: text.replace(/\S*\/(?=cert\.pem)/g, "") });
}

/** The browser itself writes the smaller format. @param {any} page @param {Buffer} png */
async function webp(page, png) {
  const url = await page.evaluate(async (base64) => {
    const bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
    const image = await createImageBitmap(new Blob([bytes]));
    const canvas = document.createElement("canvas");
    Object.assign(canvas, { width: image.width, height: image.height });
    canvas.getContext("2d").drawImage(image, 0, 0);
    return canvas.toDataURL("image/webp", 0.8);
  }, png.toString("base64"));
  return Buffer.from(url.slice(url.indexOf(",") + 1), "base64");
}
