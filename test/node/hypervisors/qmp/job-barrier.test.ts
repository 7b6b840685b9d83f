/** Tests with a real QEMU that no query of block nodes meets the end of another program's block job. */

import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { connect } from "node:net";
import { afterEach, beforeEach, describe, expect, test, vi } from "vitest";
import { reserveId } from "../../../../node/hypervisors/qmp/libvirt-jobs.ts";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { hasQemu, QemuFolder } from "./qemu.ts";

describe.skipIf(!hasQemu)("queries of block nodes", () => {
  let folder: QemuFolder;
  let qmp: QmpClient;
  let other: QmpClient;
  let sent: string[];

  beforeEach(async () => {
    folder = new QemuFolder();
    const [base, top, monitor] = ["base", "top", "other"].map((name) => `${folder.path}/${name}`);
    writeFileSync(base!, Buffer.alloc(8 << 20, 1));
    execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-b", base!, "-F", "raw", top!]);
    const { qmpPath } = await folder.start([
      ...["-blockdev", `qcow2,node-name=top,file.driver=file,file.filename=${top}`],
      ...["-blockdev", `null-co,node-name=target,size=${8 << 20}`],
      ...["-qmp", `unix:${monitor},server=on,wait=off`],
    ]);
    const socket = connect(qmpPath);
    const write = socket.write.bind(socket);
    sent = [];
    vi.spyOn(socket, "write").mockImplementation((line) => {
      sent.push(JSON.parse(String(line)).execute);
      return write(line);
    });
    qmp = await QmpClient.connect(qmpPath, { open: () => socket });
    other = await QmpClient.connect(monitor!);
    await nodes();
  });

  afterEach(() => folder.remove());

  const nodes = () => qmp.execute("query-named-block-nodes", { flat: true });

  /** Starts a slow job through another monitor. */
  async function startJob(command: string, options = {}): Promise<void> {
    const begun = qmp.nextEvent("JOB_STATUS_CHANGE", { matches: ({ status }) => status === "running" });
    const job = { "job-id": "job-vda-libvirt-1-format", device: "top", speed: 1, ...options };
    await other.execute(command as "blockdev-mirror", job as never);
    await begun;
    sent.length = 0;
  }

  test("cost no further command while only our own jobs come and go", async () => {
    await reserveId(qmp, "pull-vda-libvirt-1-format");
    sent.length = 0;
    await nodes();
    expect(sent).toEqual(["query-named-block-nodes"]);
  });

  test.each([
    ["block-stream", {}],
    ["block-commit", {}],
    ["blockdev-mirror", { target: "target", sync: "full" }],
  ])("are refused during %s, and work after it", async (command, options) => {
    await startJob(command, options);
    await expect(nodes()).rejects.toMatchObject({ code: "VBD_BUSY" });
    await expect(qmp.execute("query-block")).rejects.toMatchObject({ code: "VBD_BUSY" });
    expect(sent).not.toEqual(expect.arrayContaining([expect.stringMatching(/^query-.*block/)]));
    const ended = qmp.nextEvent("JOB_STATUS_CHANGE", { matches: ({ status }) => status === "null" });
    await other.execute("job-cancel", { id: "job-vda-libvirt-1-format" });
    await ended;
    expect(await nodes()).not.toEqual([]);
  });

  test("wait for the end of a job of our own", async () => {
    await startJob("block-stream", { "job-id": "sojourn-job" });
    const asked = nodes();
    await expect.poll(() => sent.length).toBeGreaterThan(2);
    expect(new Set(sent)).toEqual(new Set(["query-jobs"]));
    await other.execute("job-cancel", { id: "sojourn-job" });
    expect(await asked).not.toEqual([]);
  });

  test("pause the job for a moment if a guest may depend on our nodes", async () => {
    await qmp.execute("blockdev-add", { driver: "null-co", "node-name": "vbd0", size: 4096 });
    await startJob("block-stream");
    await nodes();
    expect(sent.filter((command) => /^job-|named/.test(command))).toEqual([
      "job-pause",
      "query-named-block-nodes",
      "job-resume",
    ]);
    await expect.poll(async () => (await other.execute("query-jobs"))[0]?.status).toBe("running");
  });
});
