/**
 * Tests `sojourn doctor` for many kinds of hosts. Files in a folder, and prepared answers of programs, take the place
 * of a real host.
 */

import { once } from "node:events";
import { mkdir, mkdtemp, readdir, rm, writeFile } from "node:fs/promises";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { Finding, Run } from "../../../../node/cli/doctor/finding.ts";
import { examineClock, examineNode, examinePort } from "../../../../node/cli/doctor/host.ts";
import {
  examineKvm,
  examineQemu,
  examineSandbox,
  examineTracker,
  examineXen,
  examineXenQemu,
  howToInstallQemu,
  SYSTEM_PATHS,
} from "../../../../node/cli/doctor/hypervisors.ts";
import { examineKeptMemory } from "../../../../node/cli/doctor/left-over.ts";
import { examineStorage } from "../../../../node/cli/doctor/storage.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { LevelStore } from "../../../../storage/metadata/level-store.ts";
import { repairMetadata } from "../../../../storage/metadata/metadata-repair.ts";
import { hostInfo } from "../../api/samples.ts";
import { startTestDaemon } from "../../api/test-daemon.ts";
import { runSojourn } from "../run-sojourn.ts";

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-doctor-"));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

/**
 * Returns a function that takes the place of running programs. It gives these answers. Programs without an answer
 * cannot be run.
 */
function answers(all: Record<string, string>): Run {
  return async (command) => all[command];
}

function named(findings: readonly Finding[], what: string): Finding {
  const found = findings.find((finding) => finding.what === what);
  if (found === undefined) throw new Error(`no finding about ${what}`);
  return found;
}

describe("when `doctor` checks QEMU", () => {
  const host = (version: string, isKvmUsable: boolean, acceleration: "kvm" | "tcg"): Promise<Finding> =>
    examineQemu(
      { executable: "qemu", acceleration },
      { run: answers({ qemu: `QEMU emulator version ${version} (Debian)\n` }), isKvmUsable },
    );

  test("QEMU 9.0 or newer is ok with KVM, and limited without it", async () => {
    expect(await host("9.0.0", true, "kvm")).toMatchObject({ state: "ok" });
    expect(await host("10.0.2", false, "tcg")).toMatchObject({ state: "limited" });
    expect(await host("10.0.2", false, "kvm")).toMatchObject({ state: "missing" });
  });

  test("an older QEMU needs KVM, and before 7.2 the report says that its migrations were not tried", async () => {
    expect(await host("6.2.0", true, "kvm")).toMatchObject({
      state: "limited",
      costs: expect.stringContaining("untested with QEMU versions before 7.2"),
    });
    expect(await host("7.2.22", true, "kvm")).toMatchObject({ state: "ok" });
    for (const version of ["6.2.0", "7.2.22", "8.2.1"]) {
      expect(await host(version, false, "tcg")).toMatchObject({
        state: "missing",
        costs: expect.stringContaining("damage the memory"),
        remedy: expect.stringContaining("QEMU 9.0 or newer without KVM"),
      });
    }
  });

  test("QEMU before 6.2 is too old, even with KVM", async () => {
    expect(await host("5.2.0", true, "kvm")).toMatchObject({
      state: "missing",
      costs: expect.stringContaining("QEMU 6.2 or newer"),
      remedy: expect.stringContaining("QEMU 6.2 or newer"),
    });
  });

  test("an absent QEMU is reported as missing, with the package to install", async () => {
    const finding = await examineQemu(
      { executable: "qemu", acceleration: "kvm" },
      { run: answers({}), isKvmUsable: true },
    );
    expect(finding).toMatchObject({ state: "missing", remedy: expect.stringContaining("apt-get install") });
  });
});

describe("when `doctor` says how to install QEMU", () => {
  async function remedy(release: string, policy: string, { isEmulating = true } = {}): Promise<string> {
    const path = join(folder, "os-release");
    await writeFile(path, release);
    return howToInstallQemu(answers({ "apt-cache": policy }), path, { isEmulating });
  }

  const bookworm = "ID=debian\nVERSION_CODENAME=bookworm\n";
  const install = "`apt-get install -t bookworm-backports qemu-system-x86`";

  test("Debian 12 gets QEMU from its backports if it has no KVM, because its own is too old then", async () => {
    expect(await remedy(bookworm, "  Candidate: 1:7.2+dfsg-7\n")).toContain(
      "`echo 'deb http://deb.debian.org/debian bookworm-backports main' > /etc/apt/sources.list.d/backports.list`, " +
        `\`apt-get update\`, ${install}`,
    );
    const known = "  Candidate: 1:7.2+dfsg-7\n  100 http://deb.debian.org/debian bookworm-backports/main\n";
    expect(await remedy(bookworm, known)).toContain(`QEMU 9.0 or newer without KVM: ${install}`);
  });

  test("another release gets its own QEMU, unless that is too old", async () => {
    const trixie = "ID=debian\nVERSION_CODENAME=trixie\n";
    expect(await remedy(trixie, "  Candidate: 1:10.0.2+ds-2\n")).toContain(
      ": `apt-get install qemu-system-x86`; or",
    );
    const noble = "ID=ubuntu\nVERSION_CODENAME=noble\n";
    const old = await remedy(noble, "  Candidate: 1:8.2.2+ds-0ubuntu1\n");
    expect(old).toContain("this distribution ships 8.2; name another with qemu.executable");
    expect(old).not.toContain("apt-get");
  });

  test("with KVM, the release's own QEMU is new enough", async () => {
    for (const release of [bookworm, "ID=ubuntu\nVERSION_CODENAME=jammy\n"]) {
      expect(await remedy(release, "  Candidate: 1:6.2+dfsg-2ubuntu6\n", { isEmulating: false })).toContain(
        "QEMU 6.2 or newer: `apt-get install qemu-system-x86`",
      );
    }
  });
});

describe("when `doctor` checks QEMU's sandbox", () => {
  const qemu = { executable: "qemu" };

  test("QEMU's sandbox is ok with seccomp; without it the report says what the host lacks", async () => {
    const sandbox = { idsOf: () => ({ uid: 1, gid: 1 }), seccomp: "on" };
    expect(await examineSandbox(qemu, async () => ({ sandbox }))).toMatchObject({ state: "ok" });
    const remedy = "another QEMU";
    expect(await examineSandbox(qemu, async () => ({ sandbox, lacks: "seccomp", remedy }))).toMatchObject({
      state: "limited",
      found: "QEMU runs without seccomp",
      remedy,
    });
  });

  test.skipIf(process.geteuid?.() !== 0)(
    "a configured user for QEMU who does not exist on this host is reported",
    async () => {
      expect(await examineSandbox({ ...qemu, user: "nobody-of-that-name" })).toMatchObject({
        state: "missing",
        found: expect.stringContaining("nobody-of-that-name"),
      });
    },
  );
});

describe("when `doctor` checks KVM", () => {
  const looked = async (flags: string | undefined): Promise<Finding> => {
    const paths = { ...SYSTEM_PATHS, kvm: join(folder, "kvm"), cpuinfo: join(folder, "cpuinfo") };
    if (flags !== undefined) await writeFile(paths.kvm, "");
    await writeFile(paths.cpuinfo, `processor\t: 0\nflags\t\t: ${flags ?? "fpu"}\n`);
    return examineKvm({ paths });
  };

  test("KVM is ok if there is its device and the processor has virtualization", async () => {
    expect(await looked("fpu vmx sse")).toMatchObject({ state: "ok" });
    expect(await looked("fpu svm sse")).toMatchObject({ state: "ok" });
    expect(await looked("fpu sse")).toMatchObject({ state: "limited" });
  });

  test("KVM is missing if there is no device for it", async () => {
    expect(await looked(undefined)).toMatchObject({ state: "missing" });
  });
});

describe("when `doctor` checks the tracking of writes", () => {
  const looked = async (
    release: string,
    { types = true, library = (): void => {} } = {},
  ): Promise<Finding> => {
    const root = `${join(folder, release)}/`;
    await mkdir(join(root, "proc/sys/kernel"), { recursive: true });
    await writeFile(join(root, "proc/sys/kernel/osrelease"), `${release}\n`);
    await mkdir(join(root, "sys/kernel/btf"), { recursive: true });
    if (types) await writeFile(join(root, "sys/kernel/btf/vmlinux"), "");
    return examineTracker({ root, library });
  };

  test("the tracking of writes needs Linux 5.17 or later with BTF, and libbpf", async () => {
    expect(await looked("6.1.0-56-amd64")).toMatchObject({ state: "ok" });
    expect(await looked("5.17.1")).toMatchObject({ state: "ok" });
    expect(await looked("5.10.0-30-amd64")).toMatchObject({
      state: "limited",
      remedy: expect.stringContaining("5.17"),
    });
    expect(await looked("6.2.0", { types: false })).toMatchObject({
      state: "limited",
      remedy: expect.stringContaining("BTF"),
    });
    const library = (): never => {
      throw new Error("no such file");
    };
    expect(await looked("6.3.0", { library })).toMatchObject({
      state: "limited",
      remedy: expect.stringContaining("libbpf1"),
    });
  });
});

describe("when `doctor` checks Xen", () => {
  const info = "host : a\nxen_version            : 4.17.5\nfree_memory : 512\nvirt_caps : hvm pv\n";
  const looked = async (capabilities: string | undefined, run: Run): Promise<Finding> => {
    const paths = { ...SYSTEM_PATHS, xenCapabilities: join(folder, "capabilities") };
    if (capabilities !== undefined) await writeFile(paths.xenCapabilities, capabilities);
    return examineXen("xl", { run, paths });
  };

  test("Xen in dom0 is reported with its version and its free memory", async () => {
    const finding = await looked("control_d\n", answers({ xl: info }));
    expect(finding.found).toBe("dom0 of Xen 4.17.5, 512 MiB free, hvm pv");
  });

  test("Xen is missing if xl does not answer, in a Xen guest, and on a host without Xen", async () => {
    expect(await looked(undefined, answers({ xl: info }))).toMatchObject({ state: "missing" });
    expect(await looked("control_d\n", answers({}))).toMatchObject({
      state: "missing",
      remedy: expect.stringContaining("root"),
    });
    expect(await looked("", answers({ xl: info }))).toMatchObject({
      state: "missing",
      found: expect.stringContaining("guest of Xen"),
    });
  });

  test("the QEMU for Xen's qdisks is reported in dom0 only", async () => {
    const paths = { ...SYSTEM_PATHS, xenCapabilities: join(folder, "capabilities") };
    const path = "/usr/libexec/xen-qemu-system-i386";
    const run = answers({ [path]: "QEMU emulator version 7.2.22 (Debian 1:7.2)" });
    expect(await examineXenQemu({ run, paths })).toEqual([]);
    await writeFile(paths.xenCapabilities, "control_d\n");
    expect(await examineXenQemu({ run, paths })).toMatchObject([{ state: "ok", found: `7.2.22 (${path})` }]);
    expect(await examineXenQemu({ run: answers({}), paths })).toMatchObject([{ state: "missing" }]);
  });
});

describe("when `doctor` checks the data folder", () => {
  test("the data folder is tested, and no file stays behind in it", async () => {
    const metadataFolder = join(folder, "metadata");
    const findings = await examineStorage({ dataDir: folder, metadataFolder });
    for (const what of ["holes", "LevelDB"]) expect(named(findings, what)).toMatchObject({ state: "ok" });
    expect(named(findings, "flushes").found).toMatch(/\d ms/);
    const again = await examineStorage({ dataDir: join(folder, "not", "there"), metadataFolder });
    expect(named(again, "data folder").found).toContain("is not there yet");
    // The checks must leave no files in the folder.
    expect(await readdir(folder)).toEqual([]);
  });

  test("a database that a running daemon has open is reported as in use, not as damaged", async () => {
    const metadataFolder = join(folder, "metadata");
    const store = await LevelStore.open(metadataFolder);
    try {
      const findings = await examineStorage({ dataDir: folder, metadataFolder });
      expect(named(findings, "LevelDB")).toMatchObject({
        state: "ok",
        found: `${metadataFolder} is in use by the daemon`,
      });
    } finally {
      await store.close();
    }
  });

  test("a damaged database is reported as a fault that keeps the daemon from starting", async () => {
    const metadataFolder = join(folder, "metadata");
    await (await LevelStore.open(metadataFolder)).close();
    await writeFile(join(metadataFolder, "CURRENT"), "MANIFEST-999999\n");
    const findings = await examineStorage({ dataDir: folder, metadataFolder });
    expect(named(findings, "LevelDB")).toMatchObject({ state: "missing", isNeeded: true });
    expect(named(findings, "LevelDB").remedy).toMatch(/sojourn repair.*owns no VM/);
  });

  test("an unfinished repair is reported", async () => {
    const metadataFolder = join(folder, "metadata");
    await (await LevelStore.open(metadataFolder)).close();
    await repairMetadata(metadataFolder);
    const findings = await examineStorage({ dataDir: folder, metadataFolder });
    expect(named(findings, "LevelDB")).toMatchObject({ found: "a repair has not finished", isNeeded: true });
  });

  test("a database that is only out of reach is not to be repaired", async () => {
    const metadataFolder = join(folder, "metadata");
    await (await LevelStore.open(metadataFolder)).close();
    // Root may open any file, but no folder as a file.
    await rm(join(metadataFolder, "LOCK"));
    await mkdir(join(metadataFolder, "LOCK"));
    const findings = await examineStorage({ dataDir: folder, metadataFolder });
    expect(named(findings, "LevelDB").remedy).toContain("the folder's owner");
  });
});

test("`doctor` says how much space the memory of domains takes that have left", async () => {
  const paths = hostPaths(folder);
  expect(await examineKeptMemory(paths)).toEqual([]);
  for (const domain of ["one", "two", "three"]) await mkdir(paths.domainFolder(domain), { recursive: true });
  for (const domain of ["one", "two"]) await writeFile(paths.keptMemory(domain), Buffer.alloc(1 << 20, 1));
  const [finding] = await examineKeptMemory(paths);
  expect(finding).toMatchObject({ state: "ok", remedy: expect.stringContaining("keptMemoryBytesMax") });
  expect(finding?.found).toMatch(/^2MiB of 2 VMs /);
});

describe("when `doctor` checks the rest of the host", () => {
  test("Node 24 is ok, Node 22 is untested, and Node 18 is too old", () => {
    expect(examineNode("24.21.0").state).toBe("ok");
    expect(examineNode("22.1.0").state).toBe("limited");
    expect(examineNode("18.20.0")).toMatchObject({ state: "missing", isNeeded: true });
  });

  test("the clock is ok if a time service keeps it right", async () => {
    expect((await examineClock(answers({ timedatectl: "yes\n" }))).state).toBe("ok");
    expect((await examineClock(answers({ timedatectl: "no\n" }))).state).toBe("limited");
    expect((await examineClock(answers({ chronyc: "A29FC87B,time,3,1,0.1,Normal\n" }))).state).toBe("ok");
    expect((await examineClock(answers({}))).state).toBe("limited");
  });

  test("a port that another program uses is a fault, and one that the running daemon uses is not", async () => {
    const server = createServer().listen(0, "127.0.0.1");
    await once(server, "listening");
    const listen = `127.0.0.1:${(server.address() as AddressInfo).port}`;
    try {
      const foreign = await examinePort("data.listen", listen, { isUp: false });
      expect(foreign).toMatchObject({ state: "missing", isNeeded: true });
      expect(await examinePort("data.listen", listen, { isUp: true })).toMatchObject({ state: "limited" });
    } finally {
      server.close();
    }
    expect(await examinePort("data.listen", "192.0.2.1:4702", { isUp: false })).toMatchObject({
      state: "missing",
      found: expect.stringContaining("EADDRNOTAVAIL"),
    });
  });
});

describe("with `sojourn doctor`", () => {
  test("`doctor --json` has a finding for each line of the text", async () => {
    const dataDir = join(folder, "data");
    const { stdout } = await runSojourn(["doctor", "--data-dir", dataDir, "--json"]);
    const { findings } = JSON.parse(stdout) as { findings: Finding[] };
    const words = (await runSojourn(["doctor", "--data-dir", dataDir])).stdout;
    for (const { what, state } of findings) {
      expect(words).toContain(what);
      expect(["ok", "limited", "missing"]).toContain(state);
    }
    for (const what of ["Node", "QEMU", "KVM", "Xen", "LevelDB", "clock", "control.listen", "mDNS"]) {
      expect(named(findings, what).found).not.toBe("");
    }
  });

  test("`doctor` examines the data folder of the daemon that SOJOURN_ADDR names", async () => {
    await using daemon = await startTestDaemon({ info: () => ({ ...hostInfo, dataDir: folder }) });
    const { stdout } = await runSojourn(["doctor"], daemon);
    expect(stdout).toContain(`answers at ${daemon.socketPath}`);
    expect(stdout).toMatch(new RegExp(`^ok +data folder +${folder} `, "m"));
  });

  test("`doctor` fails if the daemon could not start, and says what is needed", async () => {
    await writeFile(join(folder, "config.json"), JSON.stringify({ peers: [] }));
    const { code, stdout } = await runSojourn(["doctor", "--data-dir", folder]);
    expect(code).toBe(1);
    expect(stdout).toMatch(/^missing {2}configuration .*\(needed\)$/m);
  });
});
