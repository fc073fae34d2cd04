/** Runs the test files whose names contain ONLY in one process, so that they share a browser. */

import { readdir } from "node:fs/promises";
import { start } from "./browser.mjs";

const names = await readdir(new URL(".", import.meta.url));
for (const name of names.sort().filter((file) => file.endsWith(".test.mjs") && file.includes(process.env.ONLY ?? "")))
  await import(`./${name}`);
await start();
