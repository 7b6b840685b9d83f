/**
 * Serves the files of the page, which `npm run build` puts into `dist/page`. They hold no secrets, and need no token.
 */

import { existsSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { gzip } from "node:zlib";
import type { HttpBindings } from "@hono/node-server";
import type { Hono } from "hono";

const TYPES = { js: "text/javascript", css: "text/css", svg: "image/svg+xml" } as const;
/**
 * The folder with the page's files, as seen from the built program in `dist/node` and from this file in a checkout.
 */
const FOLDERS = ["../page/", "../../../dist/page/"].map((path) =>
  fileURLToPath(new URL(path, import.meta.url)),
);
const NOT_BUILT = "The page is not built. In the checkout: npm run build\n";

export function servePage(app: Hono<{ Bindings: HttpBindings }>): void {
  app.get("/", async (c) => {
    const html = await read("index.html");
    if (html === undefined) return c.text(NOT_BUILT, 503);
    return c.body(html, 200, { "content-type": "text/html; charset=utf-8" });
  });
  app.get("/:file{(?:page|icon)-[\\w-]+\\.(?:js|css|svg)}", async (c) => {
    const name = c.req.param("file");
    const bytes = await read(name);
    if (bytes === undefined) return c.notFound();
    const type = TYPES[name.slice(name.lastIndexOf(".") + 1) as keyof typeof TYPES];
    // The file's name contains a hash of its contents, so browsers may keep the file for ever.
    const headers = {
      "content-type": `${type}; charset=utf-8`,
      "cache-control": "public, max-age=31536000, immutable",
      vary: "accept-encoding",
    };
    if (!/\bgzip\b/.test(c.req.header("accept-encoding") ?? "")) return c.body(bytes, 200, headers);
    const packed = new Uint8Array(await promisify(gzip)(bytes));
    return c.body(packed, 200, { ...headers, "content-encoding": "gzip" });
  });
}

async function read(name: string): Promise<Uint8Array<ArrayBuffer> | undefined> {
  const folder = FOLDERS.find((each) => existsSync(`${each}index.html`));
  if (folder === undefined) return undefined;
  return readFile(`${folder}${name}`).then(
    (bytes) => new Uint8Array(bytes),
    () => undefined,
  );
}
