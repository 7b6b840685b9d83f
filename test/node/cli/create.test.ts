import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Api } from "../../../node/contract/api.ts";
import { hostInfo } from "../api/samples.ts";
import { startTestDaemon } from "../api/test-daemon.ts";
import { runSojourn } from "./run-sojourn.ts";

describe("with `sojourn create`", () => {
  async function created(args: readonly string[], cwd?: string): Promise<Api["create"]["params"]> {
    const seen: Api["create"]["params"][] = [];
    await using daemon = await startTestDaemon({
      info: () => ({ ...hostInfo, hypervisors: ["wasm", "qemu"] }),
      create: (params) => {
        seen.push(params);
        return { domain: "id-1", name: params.name, state: "running" };
      },
    });
    const options = { socketPath: daemon.socketPath, ...(cwd === undefined ? {} : { cwd }) };
    const outcome = await runSojourn(["create", ...args], options);
    expect(outcome).toMatchObject({ code: 0, stderr: "" });
    const [first, ...notes] = outcome.stdout.trimEnd().split("\n");
    expect(first).toBe(`created ${args[0]} (id-1)`);
    printed = notes.join("\n");
    return seen[0]!;
  }
  /** The notes that the last command has printed. */
  let printed = "";

  test("a domain's sizes are sent to the daemon in bytes, and its paths as absolute ones", async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-cli-"));
    const params = await created(
      // A command line with all options, written as in the README.
      "web --memory 64MiB --disk root=4GiB --disk data=./data.img --image base.img --workload web --seed 7 --fill 512MiB".split(
        " ",
      ),
      folder,
    );
    await rm(folder, { recursive: true });
    expect(params).toEqual({
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 67_108_864,
      vbds: [
        { name: "root", sizeBytes: 4_294_967_296, image: join(folder, "base.img") },
        { name: "data", path: join(folder, "data.img") },
      ],
      config: '{"workload":"web","seed":7,"fillBytes":536870912}',
    });
  });

  test("an image gets the host's hypervisor, unless a test guest is asked for", async () => {
    for (const image of [
      ["--image", "/srv/web.qcow2"],
      ["--disk", "root=copy:/srv/web.qcow2"],
    ]) {
      const args = ["web", "--memory", "1GiB", ...image];
      expect(await created(args)).toMatchObject({ hypervisor: "qemu" });
      const vbd = { name: "root", image: "/srv/web.qcow2" };
      for (const wanted of [
        ["--hypervisor", "wasm"],
        ["--workload", "web"],
      ])
        expect(await created([...args, ...wanted])).toEqual(
          expect.objectContaining({ hypervisor: "wasm", vbds: [vbd] }),
        );
      expect((await created([...args, "--overwrite-disks"])).vbds).toEqual([{ ...vbd, overwrite: true }]);
      expect(printed).toBe("");
    }
  });
  test("`--flatten` asks for a flat copy of an image, and is refused without an image", async () => {
    const params = await created(["web", "--memory", "64MiB", "--image", "/srv/web.qcow2", "--flatten"]);
    expect(params.vbds).toEqual([{ name: "root", image: "/srv/web.qcow2", flatten: true }]);
    const seed = await created([
      "web",
      "--memory",
      "1GiB",
      "--disk",
      "root=1GiB",
      "--disk",
      "seed=copy:/srv/seed.iso",
    ]);
    expect(seed.vbds[1]).toEqual({ name: "seed", image: "/srv/seed.iso" });
    const other = await created([
      "web",
      "--disk",
      "root=1GiB",
      "--disk",
      "data=copy:/srv/d.vmdk",
      "--memory",
      "1GiB",
      "--flatten",
    ]);
    expect(other.vbds[1]).toEqual({ name: "data", image: "/srv/d.vmdk", flatten: true });
    const outcome = await runSojourn(["create", "web", "--memory", "64MiB", "--flatten"]);
    expect(outcome).toMatchObject({ code: 2, stderr: expect.stringContaining("--image") });
  });

  describe("for an existing disk", () => {
    let disk: string;
    const daemonOf = (hypervisors: string[], seen: Api["create"]["params"][]) =>
      startTestDaemon({
        info: () => ({ ...hostInfo, hypervisors }),
        create: (params) => {
          seen.push(params);
          return { domain: "id-1", name: params.name, state: "running", notes: ["as it is"] };
        },
      });
    beforeAll(async () => {
      const folder = await mkdtemp(join(tmpdir(), "sojourn-cli-"));
      disk = join(folder, "disk.img");
      await writeFile(disk, "mine");
    });
    afterAll(() => rm(dirname(disk), { recursive: true }));

    test.each(["qemu", "xen"])(
      "a domain on an existing disk gets %s if this host has no other hypervisor for real guests",
      async (kind) => {
        const seen: Api["create"]["params"][] = [];
        await using daemon = await daemonOf(["wasm", kind], seen);
        const args = ["create", "srv", "--memory", "1GiB", "--disk", `root=${disk}`];
        const { code, stdout } = await runSojourn(args, daemon);
        expect({ code, stdout }).toEqual({ code: 0, stdout: "created srv (id-1)\n  as it is\n" });
        expect(seen).toMatchObject([{ hypervisor: kind, vbds: [{ name: "root", path: disk }] }]);
      },
    );

    test.each([
      [["qemu", "wasm"], [], "add --hypervisor wasm; for a real machine, add --hypervisor qemu"],
      [["libvirt", "wasm"], [], "with virt-install, then register it with --from-libvirt"],
      [["libvirt", "wasm"], ["--hypervisor", "libvirt"], "with virt-install"],
      [["qemu", "wasm"], ["--config", '{"cpus": 2}'], "which hypervisor"],
      [["qemu", "wasm"], ["--hypervisor", "wasm"], ""],
      [["qemu", "wasm"], ["--workload", "idle"], ""],
      [["qemu", "wasm"], ["--config", '{"opsPerSecond": 2}'], ""],
      [["wasm"], [], ""],
    ])("a host with %j makes a test guest only if asked: %j", async (hypervisors, more, refusal) => {
      const seen: Api["create"]["params"][] = [];
      await using daemon = await daemonOf(hypervisors, seen);
      const args = ["create", "srv", "--memory", "1GiB", "--disk", "root=1GiB", ...more];
      const { code, stderr } = await runSojourn(args, daemon);
      expect(stderr).toContain(refusal);
      expect({ code, seen }).toMatchObject(
        refusal ? { code: 2, seen: [] } : { code: 0, seen: [{ hypervisor: "wasm" }] },
      );
    });

    test.each([[["wasm"]], [["qemu", "wasm", "xen"]]])(
      "a domain on an existing disk needs `--hypervisor` if this host has %j",
      async (hypervisors) => {
        const seen: Api["create"]["params"][] = [];
        await using daemon = await daemonOf(hypervisors, seen);
        const args = ["create", "srv", "--memory", "1GiB", "--disk", `root=${disk}`];
        const { code, stderr } = await runSojourn(args, daemon);
        expect({ code, stderr, seen }).toEqual({
          code: 2,
          seen: [],
          stderr: expect.stringMatching(
            /disk\.img is there already.*--hypervisor qemu or --hypervisor xen\?/,
          ),
        });
      },
    );

    test("an existing disk is overwritten by the test guest only with `--overwrite-disks`", async () => {
      const seen: Api["create"]["params"][] = [];
      await using daemon = await daemonOf(["wasm"], seen);
      const args = ["create", "srv", "--disk", `root=${disk}`];
      for (const more of [[], ["--overwrite-disks"]]) {
        await runSojourn([...args, "--hypervisor", "wasm", ...more], daemon);
      }
      const vbd = { name: "root", path: disk };
      expect(seen.map(({ vbds }) => vbds)).toEqual([[vbd], [{ ...vbd, overwrite: true }]]);
      for (const option of [["--workload", "web"], ["--fill", "1MiB"], ["--overwrite-disks"]]) {
        const { code, stderr } = await runSojourn([...args, ...option], daemon);
        expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining("--hypervisor wasm") });
      }
    });
  });

  test("a domain's settings can be read from a file, also one with comments", async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-cli-"));
    await writeFile(join(folder, "vm.json"), '\uFEFF{\n  "cpus": 2, // as before\n}\n');
    const args = ["vm", "--hypervisor", "qemu", "--memory", "1GiB", "--config", "vm.json"];
    expect((await created(args, folder)).config).toBe('{"cpus":2}');
    expect((await created([...args, "--config", "vm.json "], folder)).config).toBe('{"cpus":2}');
    await rm(folder, { recursive: true });
  });

  test("a Xen domain's settings are sent to the daemon unchanged", async () => {
    const params = await created([
      "vm",
      "--hypervisor",
      "xen",
      "--memory",
      "1GiB",
      "--config",
      '{"vcpus": 2}',
    ]);
    expect(params).toMatchObject({ hypervisor: "xen", vbds: [], config: '{"vcpus": 2}' });
  });
});
