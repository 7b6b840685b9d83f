/** Tests and labs that run side by side never get the same port. */

import { execFileSync } from "node:child_process";
import { expect, test } from "vitest";
import { claimPort, freePorts } from "../../testnet/harness/free-ports.ts";

const MODULE = new URL("../../testnet/harness/free-ports.ts", import.meta.url).href;

test("a port on which nothing listens yet is given to nobody else, and its claim lets a process end", async () => {
  const [port] = await freePorts(1);
  expect(await claimPort(port!)).toBe(false);
  const script = `
    import { claimPort, freePorts } from "${MODULE}";
    await freePorts(1);
    process.stdout.write(String(await claimPort(${port})));`;
  expect(execFileSync(process.execPath, ["--input-type=module", "-e", script]).toString()).toBe("false");
});
