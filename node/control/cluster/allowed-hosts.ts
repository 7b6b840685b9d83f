/**
 * The list of hosts that may run commands on this one, with the commands that each may run. At first the list is empty.
 * Only a user of this host can add a host to it. A host is removed from the list when it leaves the cluster or is no
 * longer a member.
 *
 *     {"format": "sojourn-allowed-hosts-v1", "hosts": [{"host": "ID", "commands": ["migrate"], "since": "…", "by": "root"}]}
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { HostRight } from "../../contract/api.ts";
import { ADMIN_RIGHTS } from "../../contract/schemas/commands.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import type { HostMembership } from "../membership/host-membership.ts";
import type { Cluster } from "./cluster.ts";

const Allowed = z.object({
  host: z.string().min(1),
  /** Any text is allowed here, because a later version may know more commands than this one. */
  commands: z.array(z.string()),
  since: z.iso.datetime(),
  by: z.string(),
});
export type Allowed = z.infer<typeof Allowed>;

const FORMAT = "sojourn-allowed-hosts-v1";
const AllowedFile = z.object({ format: z.literal(FORMAT), hosts: z.array(Allowed) });

export class AllowedHosts {
  readonly #file: JsonFile<z.infer<typeof AllowedFile>>;

  /** Reads the file, if there is one. If it cannot be read, no other host may run commands on this one. */
  constructor(path: string, log: Pick<Log, "error">) {
    const onDamage = (error: unknown): void => {
      const reason = error instanceof z.ZodError ? "it is not a list of allowed hosts" : messageOf(error);
      log.error("the list of allowed hosts cannot be read, so no other host may run commands here", {
        file: path,
        reason,
        remedy: "`sojourn allow HOST` begins a new list",
      });
    };
    this.#file = new JsonFile(path, { schema: AllowedFile, empty: { format: FORMAT, hosts: [] }, onDamage });
    this.#file.read();
  }

  all(): readonly Allowed[] {
    return this.#file.read().hosts;
  }

  allows(host: string, command: HostRight): boolean {
    return this.all().some((allowed) => allowed.host === host && allowed.commands.includes(command));
  }

  /** Sets what the host may do. This replaces what it was allowed before. */
  allow(allowed: Allowed): Promise<void> {
    return this.#file.change(({ format, hosts }) => ({
      format,
      hosts: [...hosts.filter(({ host }) => host !== allowed.host), allowed],
    }));
  }

  /** Lets the host run every command about a VM, and keeps its other rights. */
  allowAdmin(host: string, by: string): Promise<void> {
    const before = this.all().find((allowed) => allowed.host === host)?.commands ?? [];
    return this.allow({
      host,
      commands: [...new Set([...before, ...ADMIN_RIGHTS])],
      since: new Date().toISOString(),
      by,
    });
  }

  /**
   * Removes the hosts for which `isGone` returns true. From then on they may run no command here, even if the file
   * cannot be written.
   */
  withdraw(isGone: (host: string) => boolean): Promise<void> {
    return this.#file.change(({ format, hosts }) =>
      this.#file.assume({ format, hosts: hosts.filter(({ host }) => !isGone(host)) }),
    );
  }

  /** Resolves when all changes so far are on the disk. */
  idle(): Promise<void> {
    return this.#file.idle();
  }
}

/**
 * Removes each host from the list when it is revoked or leaves. Also removes those that were revoked while this
 * daemon was down.
 */
export async function allowMembersOnly(
  allowed: AllowedHosts,
  deps: {
    cluster: Pick<Cluster, "members" | "onChange">;
    membership: Pick<HostMembership, "onChange">;
    log: Pick<Log, "error">;
  },
): Promise<void> {
  const { cluster, membership, log } = deps;
  const withdraw = (isGone: (host: string) => boolean): Promise<void> =>
    allowed.withdraw(isGone).catch((error: unknown) => {
      log.error("the list of hosts that may run commands here could not be saved", { error });
    });
  const withdrawOthers = (): Promise<void> => {
    const members = new Set(cluster.members().map(({ host }) => host));
    return withdraw((host) => !members.has(host));
  };
  cluster.onChange(() => void withdrawOthers());
  membership.onChange(({ host, to }) => {
    if (to === "left") void withdraw((gone) => gone === host);
  });
  await withdrawOthers();
}
