/** Tests QMP through `virsh`, with a program that gives the recorded answers of libvirt 9.0. */

import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { isNoDomain, Virsh } from "../../../../node/hypervisors/libvirt/virsh.ts";
import { VirshMonitor } from "../../../../node/hypervisors/libvirt/virsh-monitor.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { askedOf, standInVirsh } from "./stand-in-virsh.ts";

const ANSWERS = {
  "query-version": { return: { qemu: { micro: 2, minor: 0, major: 10 }, package: "" }, id: "libvirt-512" },
  "query-status": { return: { status: "running", running: true }, id: "libvirt-513" },
  "block-job-cancel": { id: "libvirt-7", error: { class: "DeviceNotActive", desc: "No active block job" } },
};

describe("QMP through virsh", () => {
  let folder: string;
  let virsh: Virsh;

  beforeEach(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-virsh-"));
    virsh = new Virsh(standInVirsh(folder, ANSWERS));
  });

  afterEach(() => rmSync(folder, { recursive: true }));

  function connect(domain: string, ready?: Promise<unknown>): Promise<QmpClient> {
    return QmpClient.connect(domain, { open: (path) => new VirshMonitor(path, { virsh, ready }) });
  }

  it("gives each command the answer of QEMU", async () => {
    const client = await connect("vm");
    expect(client.version).toEqual({ major: 10, minor: 0, micro: 2 });
    const [status, refused] = await Promise.allSettled([
      client.execute("query-status"),
      client.execute("block-job-cancel", { device: "it's" }),
    ]);
    expect(status).toMatchObject({ value: { status: "running" } });
    expect(refused).toMatchObject({ reason: { code: "QMP_ERROR", detail: { class: "DeviceNotActive" } } });
    expect(readFileSync(join(folder, "asked"), "utf8")).toContain(`{"device":"it'\\''s"}`);
    client.close();
  });

  it("tells events, with QEMU's time", async () => {
    const client = await connect("vm");
    const stopped = client.nextEvent("STOP");
    await client.execute("stop");
    expect(await stopped).toEqual({ event: "STOP", data: {}, timestampMs: 1797957344187.197 });
    client.close();
  });

  it("begins a migration only when virsh reports events, and does not tell those that it has caused", async () => {
    const client = await connect("vm");
    const events: string[] = [];
    client.onEvent(({ event }) => events.push(event));
    await client.execute("migrate", { uri: "unix:/m" });
    const asked = askedOf(folder);
    expect(asked.slice(0, 4)).toEqual(["query-version", "blockdev-add", "blockdev-add", "blockdev-backup"]);
    expect(asked.slice(-3)).toEqual(["blockdev-del", "blockdev-del", "migrate"]);
    expect(events).toEqual([]);
    client.close();
  });

  it("asks a domain that arrives nothing before it is there", async () => {
    const { promise, resolve } = Promise.withResolvers<void>();
    const connected = connect("vm", promise);
    await virsh.open().input.end("pwd\n");
    expect(askedOf(folder)).toEqual([""]);
    resolve();
    (await connected).close();
  });

  it("says that a domain which libvirt does not run has no QEMU", async () => {
    await expect(connect("other")).rejects.toMatchObject({
      detail: { code: "QMP_UNREACHABLE", isAbsent: true },
    });
  });
});

it("a domain is not taken for gone if libvirt ends while `virsh` looks for it", () => {
  expect(isNoDomain("failed to get domain 'vm'")).toBe(true);
  expect(isNoDomain("Disconnected from qemu:///system due to end of file\nfailed to get domain 'vm'")).toBe(
    false,
  );
});
