/**
 * Runs the guest of one test boot (`sojourn try`) in libvirt, as a transient VM under a name and UUID of its own.
 * libvirt ends that VM when the connection that has created it closes, at the latest with this process.
 *
 * libvirt's QEMU can only open sockets in a folder that exists once it runs. So the VM is created paused, with empty
 * files as its disks, and gets our exports before it runs. For a disk with base images, that file is an empty overlay on
 * them, so that libvirt opens and labels them.
 */

import { once } from "node:events";
import { createWriteStream } from "node:fs";
import { rm, truncate, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { makeFolder } from "../../../storage/files/own-files.ts";
import { qemuImg } from "../../system/run.ts";
import { selinuxMode } from "../../system/selinux.ts";
import { DomainFolder } from "../domain-folder.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainSpec, DomainStatus, TrialGuest, VbdAttachment } from "../hypervisor.ts";
import { joinThreadOf } from "../qmp/device-thread.ts";
import { backingNodeOf, formatNodeOf } from "../qmp/libvirt-disks.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { exportOptions } from "../qmp/vbd-nodes.ts";
import { parseLibvirtConfig } from "./config.ts";
import { askStatus } from "./domain-state.ts";
import { unpacked } from "./firmware-state.ts";
import { forThisHost } from "./host-parts.ts";
import type { Libvirt } from "./libvirt.ts";
import { LibvirtSockets, type ServeExports } from "./sockets.ts";
import { trialNameOf, trialXml } from "./trial-xml.ts";

export type LibvirtTrialDeps = {
  libvirt: Libvirt;
  runDir: string;
  /** A temporary folder for the empty disk files. libvirt's guests must be able to open files in it. */
  filesFolder: string;
  bridge: string | undefined;
  /** Per disk: the size of the disk that the guest sees. */
  diskBytes: readonly number[];
  /** Lets QEMU reach the guest's exports on a socket with this path. */
  serveExports: ServeExports;
};

type BlockDevice = { qdev?: string; inserted?: { "node-name": string; image: { filename: string } } };

export class LibvirtTrialGuest implements TrialGuest {
  readonly #deps: LibvirtTrialDeps;
  /** Clean-up functions that `start` adds and `destroy` calls. */
  readonly #ends: (() => unknown)[] = [];

  constructor(deps: LibvirtTrialDeps) {
    this.#deps = deps;
  }

  async start(spec: DomainSpec): Promise<void> {
    const { libvirt, filesFolder, bridge, diskBytes, serveExports } = this.#deps;
    const { id: uuid, name, vbds } = spec;
    const folder = this.#folder(uuid);
    await folder.create(uuid, { mode: "boot", spec });
    // libvirt gives the files to QEMU's user, who must be able to enter their folder.
    makeFolder(filesFolder, 0o711);
    const files = new Map(vbds.map((vbd) => [vbd.name, join(filesFolder, `${vbd.name}.img`)]));
    for (const [index, vbd] of vbds.entries())
      await makeEmptyDisk(files.get(vbd.name)!, vbd, diskBytes[index]!);
    const overlays = vbds.filter(({ layers = [] }) => layers.length > 0).map((vbd) => vbd.name);
    const { definition, xml, state } = parseLibvirtConfig(spec.config);
    const nvram = join(filesFolder, "VARS.fd");
    if (state?.nvram !== undefined) await writeFile(nvram, unpacked(state.nvram), { mode: 0o600 });
    // libvirt creates and removes this socket. SELinux may let it do that only in its own folders.
    const serialPath =
      selinuxMode() === "off"
        ? folder.streamPath("serial")
        : join(libvirt.socketFolder, "qemu", `sojourn-${uuid}`);
    const machine = { uuid, name: trialNameOf({ name, uuid }), files, overlays, nvram, serialPath, bridge };
    const transient = await libvirt.createTransient(trialXml(forThisHost(definition || xml, {}), machine));
    this.#ends.push(() => transient.close());
    const { exports: socketPath } = await new LibvirtSockets(libvirt, serveExports).of(uuid);
    const devices = (await this.#execute(uuid, "query-block", {})) as BlockDevice[];
    for (const [index, { name: vbd, exportName, isQcow2 }] of vbds.entries()) {
      const overlay = overlays.includes(vbd) ? await this.#overlayNodes(uuid, files.get(vbd)!) : undefined;
      const device = devices.find(({ inserted }) =>
        overlay ? inserted?.["node-name"] === overlay.format : inserted?.image.filename === files.get(vbd),
      )?.qdev;
      // Skip a disk that was removed from the VM's definition: the test boot uses that definition.
      if (device === undefined) continue;
      const format = isQcow2 ? { driver: "qcow2", backing: overlay?.backing ?? null } : { driver: "raw" };
      const node = `trial${index}`;
      const file = exportOptions(`${node}-export`, { socketPath, exportName });
      await this.#execute(uuid, "blockdev-add", { ...format, "node-name": node, discard: "unmap", file });
      await joinThreadOf(this.#qmp(uuid), device, node);
      await this.#execute(uuid, "qom-set", {
        path: device.replace(/\/virtio-backend$/, ""),
        property: "drive",
        value: node,
      });
    }
    await this.#relayConsole(serialPath, folder);
    await libvirt.resume(uuid);
  }

  status(id: string): Promise<DomainStatus> {
    return askStatus(this.#deps.libvirt, id);
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    return { consolePath: this.#folder(id).serialPath };
  }

  async destroy(id: string): Promise<void> {
    // Ignore the error: the guest has ended, or it ends with the connection that has created it.
    await this.#deps.libvirt.destroy(id).catch(() => undefined);
    for (const end of this.#ends.splice(0)) end();
    await rm(this.#deps.filesFolder, { recursive: true, force: true });
    await this.#folder(id).remove();
  }

  /** Returns libvirt's block nodes for an overlay and its first base image; undefined if the guest lacks that disk. */
  async #overlayNodes(uuid: string, path: string): Promise<{ format: string; backing: string } | undefined> {
    const qmp = this.#qmp(uuid);
    const nodes = await qmp.execute("query-named-block-nodes", { flat: true });
    const format = formatNodeOf(nodes, path);
    if (format === undefined) return undefined;
    const backing = await backingNodeOf(qmp, nodes, format);
    if (backing !== undefined) return { format: format["node-name"]!, backing };
    const reason = `libvirt has not opened the base image of ${path}`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }

  #qmp(uuid: string): Pick<QmpClient, "execute"> {
    const execute = (command: string, args = {}): Promise<unknown> => this.#execute(uuid, command, args);
    return { execute } as Pick<QmpClient, "execute">;
  }

  async #execute(uuid: string, execute: string, args: object): Promise<unknown> {
    const command = JSON.stringify({ execute, arguments: args });
    const answer = JSON.parse(await this.#deps.libvirt.monitorCommand(uuid, command));
    if (answer.error === undefined) return answer.return;
    throw new HypervisorError({
      code: "HYPERVISOR_PROCESS_FAILED",
      reason: `${execute}: ${answer.error.desc}`,
    });
  }

  /** Relays the guest's console: writes its output to the log, and passes users' input on. QEMU serves only one client. */
  async #relayConsole(qemuPath: string, { consoleLogPath, serialPath }: DomainFolder): Promise<void> {
    const port = connect(qemuPath);
    this.#ends.push(() => port.destroy());
    await once(port, "connect");
    // Ignore errors: `status` reports when the guest ends, and a full disk ends the test boot anyway.
    const ignore = (): void => undefined;
    const log = createWriteStream(consoleLogPath, { flags: "a", mode: 0o600 }).on("error", ignore);
    port.on("error", ignore).pipe(log);
    const keys = createServer((client) => {
      this.#ends.push(() => client.destroy());
      client.on("error", ignore).pipe(port, { end: false });
    });
    this.#ends.push(
      () => log.destroy(),
      () => keys.close(),
    );
    await once(keys.listen(serialPath), "listening");
  }

  #folder(id: string): DomainFolder {
    return new DomainFolder({ runDir: this.#deps.runDir, id });
  }
}

async function makeEmptyDisk(
  path: string,
  { layers: [base] = [] }: VbdAttachment,
  sizeBytes: number,
): Promise<void> {
  await writeFile(path, "", { mode: 0o600 });
  if (base === undefined) return truncate(path, sizeBytes);
  const overlay = ["-u", "-f", "qcow2", "-F", base.format, "-b", base.path];
  await qemuImg(["create", "-q", ...overlay, path, String(sizeBytes)]);
}
