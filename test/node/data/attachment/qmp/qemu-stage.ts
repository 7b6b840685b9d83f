/**
 * A real QEMU with two disks, which it reaches at its start through Sojourn's NBD exports. Each disk has an iothread
 * of its own.
 */

import { join } from "node:path";
import {
  QmpAttachment,
  type QmpAttachmentOptions,
} from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import type { QmpClient } from "../../../../../node/hypervisors/qmp/qmp-client.ts";
import { QmpConnections } from "../../../../../node/hypervisors/qmp/qmp-connections.ts";
import {
  childNode,
  exportOptions,
  nativeOptions,
  upperOptions,
  vbdNode,
} from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { createLog } from "../../../../../node/system/log.ts";
import type { Guest, Incoming } from "../../../../contract/attachment.contract.ts";
import { type Qemu, QemuFolder } from "../../../hypervisors/qmp/qemu.ts";
import { AttachmentFolder } from "../attachment-folder.ts";

export class QemuStage {
  readonly qemus: QemuFolder;
  readonly folder: AttachmentFolder;
  readonly qmpPath: string;
  connections = new QmpConnections();
  #life = newLife();
  readonly warnings: string[] = [];
  qemu: Qemu | undefined;

  constructor(executable?: string) {
    this.qemus = new QemuFolder(executable);
    this.folder = new AttachmentFolder(this.qemus.path);
    this.qmpPath = join(this.qemus.path, "qmp");
  }

  options(incoming?: Incoming): QmpAttachmentOptions {
    return {
      ...this.folder.options(incoming),
      connections: this.#reachable(),
      qmpPath: this.qmpPath,
      nbdSocketPath: this.folder.nbdSocketPath,
      socketFolder: this.qemus.path,
      log: createLog({ level: "warn", sink: (line) => this.warnings.push(line) }),
    };
  }

  /** Starts QEMU. `native`: with its disks directly on their files, as another program would start it. */
  async startQemu({ native = false } = {}): Promise<void> {
    const { vbds, nbdSocketPath: socketPath } = this.folder;
    const nodes = native
      ? vbds.flatMap(({ path }, index) => [
          nativeOptions(`disk${index}`, { path, isDevice: false }),
          upperOptions(`vbd${index}`, `disk${index}`),
        ])
      : vbds.flatMap(({ exportName }, index) => {
          const node = vbdNode(index);
          const child = childNode(node);
          return [exportOptions(child, { socketPath, exportName }), upperOptions(node, child)];
        });
    const args = [
      ...vbds.flatMap((_, index) => ["-object", `iothread,id=thread${index}`]),
      ...nodes.flatMap((node) => ["-blockdev", JSON.stringify(node)]),
      ...vbds.flatMap((_, index) => [
        "-device",
        `virtio-blk-pci,id=vbd${index}-device,drive=vbd${index},iothread=thread${index}`,
      ]),
    ];
    this.qemu = await this.qemus.start(args, { qmpPath: this.qmpPath });
  }

  /**
   * Imitates a restart of the daemon. The old attachment loses its connections and can do nothing more, as if its
   * process had been killed.
   */
  async restartDaemon(more: Partial<QmpAttachmentOptions> = {}): Promise<QmpAttachment> {
    this.#life.isDead = true;
    this.#life = newLife();
    const before = this.connections;
    this.connections = new QmpConnections();
    // Ignore a failure: if QEMU was killed, there is no connection to close.
    await before.acquire(this.qmpPath).then(
      ({ client }) => client.close(),
      () => undefined,
    );
    await this.folder.restart();
    return QmpAttachment.open({ ...this.options(), ...more });
  }

  /**
   * Begins a new generation of the domain (a stay on this host): no block has been written in it yet, and the logs
   * are complete.
   */
  beginGeneration(): Promise<void> {
    return this.folder.beginLogs();
  }

  /**
   * Kills the daemon when it sends its command number `commands` to QEMU. This applies to the present daemon or to
   * the next one.
   */
  dieAfter(commands: number, { countsQueries = true } = {}): Promise<void> {
    this.#life.countsQueries = countsQueries;
    this.#life.commandsLeft = commands;
    return this.#life.died.promise;
  }

  #reachable(): Pick<QmpConnections, "acquire"> {
    const { connections } = this;
    const life = this.#life;
    const never = new Promise<never>(() => {});
    return {
      acquire: async (path) => {
        const lease = life.isDead ? await never : await connections.acquire(path);
        const execute = (...request: Parameters<QmpClient["execute"]>): Promise<unknown> => {
          if (life.isDead) return never;
          const counts = life.countsQueries || !request[0].startsWith("query-");
          if (!counts || --life.commandsLeft > 0) return lease.client.execute(...request);
          life.isDead = true;
          life.died.resolve();
          return never;
        };
        const client = new Proxy(lease.client, {
          get: (target, name) => {
            if (name === "execute") return execute;
            const value: unknown = Reflect.get(target, name, target);
            return typeof value === "function" ? value.bind(target) : value;
          },
        });
        return { client, release: () => lease.release() };
      },
    };
  }

  /** Starts an operation on the disk, without waiting until it is completed. */
  async submit(vbd: number, command: string): Promise<void> {
    const lease = await this.connections.acquire(this.qmpPath);
    const line = `qemu-io -d /machine/peripheral/vbd${vbd}-device/virtio-backend "${command}"`;
    const refusal = await lease.client.execute("human-monitor-command", { "command-line": line });
    lease.release();
    if (refusal.trim() !== "") throw new Error(refusal);
  }

  async io(vbd: number, command: string): Promise<string> {
    const lease = await this.connections.acquire(this.qemu!.qmpPath);
    try {
      const said = await this.qemu!.io(lease.client, `vbd${vbd}-device`, command);
      if (/failed: /.test(said)) throw new Error(said);
      return said;
    } finally {
      lease.release();
    }
  }

  async remove(): Promise<void> {
    await this.qemus.remove();
    await this.folder.end();
  }
}

type Life = {
  isDead: boolean;
  commandsLeft: number;
  countsQueries: boolean;
  died: PromiseWithResolvers<void>;
};

function newLife(): Life {
  return { isDead: false, commandsLeft: Infinity, countsQueries: true, died: Promise.withResolvers() };
}

export function qemuGuest(stage: QemuStage): Guest {
  return {
    write: async (vbd, offset, length, byte) =>
      void (await stage.io(vbd, `write -P ${byte} ${offset} ${length}`)),
    zero: async (vbd, offset, length) => void (await stage.io(vbd, `write -z ${offset} ${length}`)),
    discard: async (vbd, offset, length) => void (await stage.io(vbd, `discard ${offset} ${length}`)),
    holds: async (vbd, offset, length, byte) =>
      !(await stage.io(vbd, `read -P ${byte} ${offset} ${length}`)).includes("verification failed"),
  };
}
