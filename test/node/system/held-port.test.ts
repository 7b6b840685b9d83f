import { execFile } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { promisify } from "node:util";
import { expect, onTestFinished, test } from "vitest";
import { holdPort } from "../../../node/system/held-port.ts";
import { freePorts } from "../../../testnet/harness/free-ports.ts";
import { startTestHttp } from "../api/http/test-http.ts";

/** Says what happens when another user listens on the port, if this process may act as one. */
async function tryAsOther(port: number, reusePort: boolean): Promise<string> {
  const program = `
    if (process.getuid() === 0) process.setuid(65534);
    const server = require("node:net").createServer().on("error", ({ code }) => console.log(code));
    server.listen(${JSON.stringify({ host: "127.0.0.1", port, reusePort })}, () => server.close(() => console.log("got it")));`;
  return (await promisify(execFile)(process.execPath, ["-e", program])).stdout.trim();
}

test("no other user gets the HTTP port before the server starts, or after it has stopped", async () => {
  const [port = 0] = await freePorts(1);
  const holder = await holdPort({ host: "127.0.0.1", port });
  onTestFinished(() => void process.kill(holder));
  const expectHeld = async (): Promise<void> => {
    expect(await tryAsOther(port, false)).toBe("EADDRINUSE");
    if (process.getuid!() === 0) expect(await tryAsOther(port, true)).toBe("EADDRINUSE");
    await expect(once(connect(port, "127.0.0.1"), "connect")).rejects.toThrow("ECONNREFUSED");
  };
  await expectHeld();
  {
    let renewed: Promise<number> | undefined;
    const renew = (): void => void (renewed = holdPort({ host: "127.0.0.1", port }));
    await using http = await startTestHttp({}, { port, holder: { renew } });
    expect([http.port, (await http.ask("/openapi.json")).status]).toEqual([port, 200]);
    process.kill((await renewed)!);
  }
  await expectHeld();
});
