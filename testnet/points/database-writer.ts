/**
 * The writer for QEMU: a Linux with two ext4 and SQLite (guest/init). The database is on the first vbd and its log on the
 * second. After each row, a tally on the first vbd counts it. So in one instant of both, the tally is the last row or one less.
 */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";
import { z } from "zod";
import { Cluster, type ClusterHost } from "../cluster.ts";
import { checkFileSystem, makeFileSystem, tool } from "../qemu/guest-disk.ts";
import { MODE, modulesInOrder, newcArchive } from "../qemu/guest-image.ts";
import { programEntries, programPath } from "../qemu/guest-programs.ts";
import { Apt } from "../qemu/packages.ts";
import { type GuestParts, guestParts, linkKernel } from "../qemu/qemu-cluster.ts";
import { until } from "../waiting.ts";
import { DOMAIN, type Writer, type WriterState } from "./writer.ts";

const run = promisify(execFile);
const SOURCES = join(import.meta.dirname, "guest");
const CACHE = join(import.meta.dirname, "..", "..", ".cache", "points");
const ROWS_KEPT = 1000;
const BOOT_MS = 600_000;

const State = z.object({
  ...{ last: z.int(), first: z.int(), count: z.int(), tally: z.int() },
  integrity: z.string(),
});

/** Returns the number of the last row. `line` is what guest/state.sql prints. Throws if the disks are not one instant. */
export function stepsOf(line: string): number {
  const parsed = State.safeParse(JSON.parse(line));
  if (!parsed.success) throw new Error(`the database does not open: ${line}`);
  const { last, first, count, tally, integrity } = parsed.data;
  if (integrity !== "ok") throw new Error(`the database is damaged: ${integrity}`);
  if (count !== Math.min(last, ROWS_KEPT) || last - first + 1 !== count)
    throw new Error(`the database has ${count} of the rows ${first} to ${last}`);
  if (tally !== last && tally !== last - 1)
    throw new Error(`one vbd is ahead: the log has row ${last}, the tally is ${tally}`);
  return last;
}

export class DatabaseWriter implements Writer {
  readonly cluster: Cluster;

  private constructor(cluster: Cluster) {
    this.cluster = cluster;
  }

  static async start(
    names: readonly string[],
    { withAgent, say }: { withAgent: boolean; say(what: string): void },
  ): Promise<DatabaseWriter> {
    const parts = await guestParts(say);
    const image = { ...parts.image, initrd: await initrdOf(parts, withAgent) };
    const qemu = { executable: parts.packages.executable, acceleration: "tcg" };
    const cluster = await Cluster.start({ names, links: "data", config: { qemu } });
    for (const { dataDir } of cluster.hosts) await linkKernel(join(dataDir, "kernels"), image);
    return new DatabaseWriter(cluster);
  }

  async create(host: ClusterHost): Promise<void> {
    const [data, log] = ["data", "log"].map((name) => join(this.cluster.folder, name)) as [string, string];
    await Promise.all([mkdir(data), mkdir(log)]);
    const rows =
      "CREATE TABLE rows (slot INTEGER PRIMARY KEY, n UNIQUE, filling); INSERT INTO rows VALUES (1, 1, 0)";
    await run("sqlite3", [join(data, "main.db"), `PRAGMA journal_mode=WAL; ${rows}`]);
    await run("sqlite3", [join(data, "tally.db"), "CREATE TABLE tally (n); INSERT INTO tally VALUES (1)"]);
    await Promise.all([writeFile(join(data, "main.db-wal"), ""), writeFile(join(log, "wal"), "")]);
    for (const folder of [data, log]) await makeFileSystem(`${folder}.img`, 32 << 20, { folder });
    await host.call("create", {
      ...{ name: DOMAIN, hypervisor: "qemu", memoryBytes: 192 << 20 },
      vbds: [
        { name: "data", image: `${data}.img` },
        { name: "log", image: `${log}.img` },
      ],
      config: JSON.stringify({
        kernel: "vmlinuz",
        initrd: "initrd.img",
        append: "console=ttyS0 quiet",
        agent: true,
      }),
    });
  }

  async booted(host: ClusterHost): Promise<WriterState> {
    const { id } = await host.call("show", { domain: DOMAIN });
    const said = async (): Promise<string | undefined> => {
      const text = await readFile(join(host.runDir, id, "console.log"), "utf8").catch(() => "");
      return /(\{"type":"booted".*\})\r?\n/.exec(text)?.[1];
    };
    return { steps: stepsOf(await until("the guest boots", said, { timeoutMs: BOOT_MS })) };
  }

  async check(files: readonly string[]): Promise<WriterState> {
    const [data = "", log = ""] = files;
    const heads = await Promise.all(files.map(async (file) => (await tool("dumpe2fs", ["-h", file])).stdout));
    for (const file of files) {
      // Replay the journal, as a mount does. Exit code 1 says that this has changed something.
      await tool("e2fsck", ["-p", "-E", "journal_only", file]).catch((error: { code?: unknown }) => {
        if (error.code !== 1) throw error;
      });
      const { clean, output } = await checkFileSystem(file);
      if (!clean) throw new Error(`e2fsck finds errors: ${output}`);
    }
    const folder = await mkdtemp(join(dirname(data), "files-"));
    await tool("debugfs", ["-R", `rdump / ${folder}`, data]);
    await tool("debugfs", ["-R", `dump /wal ${join(folder, "main.db-wal")}`, log]);
    const { stdout } = await run("sqlite3", ["-bail", "main.db", `.read ${join(SOURCES, "state.sql")}`], {
      cwd: folder,
    });
    await rm(folder, { recursive: true });
    return { steps: stepsOf(stdout), isClean: heads.every((head) => !head.includes("needs_recovery")) };
  }

  async end(): Promise<void> {}
}

/** The kernel unpacks one archive after the other, so ours replaces the first process of the usual guest. */
async function initrdOf({ packages, image }: GuestParts, withAgent: boolean): Promise<string> {
  await mkdir(CACHE, { recursive: true });
  const modules = await modulesInOrder(packages.modules, ["virtio_pci", "virtio_blk", "virtio_console"]);
  const entries = [
    ...(await programEntries([await programPath("sqlite3"), ...(withAgent ? [await agentProgram()] : [])])),
    ...modules.map(({ name, data }) => ({ path: `modules/${name}`, mode: MODE.file, data })),
    {
      path: "modules/order",
      mode: MODE.file,
      data: Buffer.from(modules.map(({ name }) => `${name}\n`).join("")),
    },
    { path: "init", mode: MODE.executable, data: await readFile(join(SOURCES, "init")) },
    { path: "state.sql", mode: MODE.file, data: await readFile(join(SOURCES, "state.sql")) },
  ];
  const initrd = join(CACHE, withAgent ? "initrd-agent.img" : "initrd.img");
  const ours = gzipSync(newcArchive(entries), { level: 1 });
  await writeFile(`${initrd}.new`, Buffer.concat([await readFile(image.initrd), ours]));
  await rename(`${initrd}.new`, initrd);
  return initrd;
}

/** Unpacks Debian's guest agent. It is not installed, and only ever runs in the guest. */
async function agentProgram(): Promise<string> {
  const root = join(CACHE, "agent");
  const find = async (): Promise<string> =>
    join(root, (await readdir(root, { recursive: true })).find((path) => path.endsWith("bin/qemu-ga"))!);
  if (existsSync(root)) return find();
  const apt = await Apt.open(join(CACHE, "apt"));
  await apt.update();
  await apt.download(["qemu-guest-agent"]);
  for (const file of await apt.packages()) await run("dpkg-deb", ["-x", file, `${root}.partial`]);
  await rename(`${root}.partial`, root);
  return find();
}
