import { existsSync } from "node:fs";
import { expect, it } from "vitest";
import { PRODUCT_SOURCES, ROOT_SOURCES } from "../../../testnet/hosts/xen/dom0-image.ts";

it("all files exist from which the images of a nested Xen host are built", () => {
  expect([...ROOT_SOURCES, ...PRODUCT_SOURCES].filter((path) => !existsSync(path))).toEqual([]);
});
