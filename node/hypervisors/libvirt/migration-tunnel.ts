/**
 * Sends a memory stream to libvirt, as the source of `virsh migrate --tunnelled` would. The stream passes through
 * libvirt's daemon, so the more direct restore-pipe.ts is preferred where it works.
 */

import { randomUUID } from "node:crypto";
import type { Writable } from "node:stream";
import { selinuxMode } from "../../system/selinux.ts";
import { listenToDomain } from "./domain-events.ts";
import { hasGenid } from "./generation-id.ts";
import type { Libvirt, Version } from "./libvirt.ts";
import type { RpcConnection } from "./rpc-connection.ts";
import * as xdr from "./xdr.ts";
import { parseXml, textAt, treeOf, writeXml } from "./xml.ts";

/** From libvirt's `virDomainMigrateFlags`. */
const FLAG = { live: 1, peerToPeer: 2, tunnelled: 4, paused: 32 };
const FLAGS = xdr.hyper(FLAG.live | FLAG.peerToPeer | FLAG.tunnelled | FLAG.paused);
const ABSENT = xdr.optionalString(undefined);
const UNLIMITED = xdr.hyper(0);

export type Tunnel = {
  /** Resolves when QEMU reads the stream. Destroying the stream before its end ends that QEMU. */
  pipe: Promise<Writable>;
  /** Resolves when the guest is loaded and paused. */
  restored: Promise<unknown>;
};

type Machine = { uuid: string; name: string };

/**
 * True if a restore from a pipe will not do. A restore changes the VM's `<genid>`. Also, libvirt 12.8 reads the pipe
 * through a helper that buffers the header, so the restore never begins. Versions up to 11.3 are known to work.
 * SELinux may let libvirt neither open nor relabel a pipe of ours. `root` is `/` except in tests.
 */
export function needsTunnel(xml: string, { major, minor }: Version, root = "/"): boolean {
  return hasGenid(xml) || major > 11 || (major === 11 && minor > 3) || selinuxMode(root) !== "off";
}

/** Starts an incoming tunnelled migration. If this process dies, libvirt ends the partly received guest. */
export async function openTunnel(libvirt: Libvirt, uuid: string, xml: string): Promise<Tunnel> {
  const machine: Machine = { uuid, name: textAt(parseXml(xml), "name") };
  const connection = await libvirt.connect();
  const isLoaded = Promise.withResolvers<boolean>();
  connection.once("close", () => isLoaded.resolve(false));
  const listening = listenToDomain(connection, uuid, {
    onEvent: ({ event, data }) => {
      if (event === "MIGRATION" && data.status === "completed") isLoaded.resolve(true);
    },
    onStopped: () => isLoaded.resolve(false),
  });
  const values = [cookieOf(machine), FLAGS, ABSENT, UNLIMITED, xdr.string(xml)];
  const pipe = listening.then(() => connection.callWithStream("DOMAIN_MIGRATE_PREPARE_TUNNEL3", ...values));
  const closed = pipe.then((stream) => new Promise<boolean>((end) => stream.once("close", () => end(false))));
  // Finish only after the load: libvirt then reads from QEMU whether the guest's agent is connected.
  const restored = pipe.then(async () =>
    finish(connection, machine, await Promise.race([isLoaded.promise, closed])),
  );
  void Promise.allSettled([restored, closed]).then(() => connection.close());
  return { pipe, restored };
}

/** Finishes the migration. If `isLoaded` is false, libvirt ends the QEMU, and this throws libvirt's error. */
function finish(connection: RpcConnection, machine: Machine, isLoaded: boolean): Promise<unknown> {
  const isCancelled = xdr.int(Number(!isLoaded));
  const values = [xdr.string(machine.name), cookieOf(machine), ABSENT, ABSENT, FLAGS, isCancelled];
  return connection.call("DOMAIN_MIGRATE_FINISH3", ...values);
}

/** Builds a migration cookie with a made-up source host. libvirt only checks that it differs from this host. */
function cookieOf(machine: Machine): Buffer {
  const hostuuid = randomUUID();
  const fields = Object.entries({ ...machine, hostname: `sojourn-${hostuuid}`, hostuuid });
  const cookie = treeOf(
    "qemu-migration",
    {},
    fields.map(([name, text]) => treeOf(name, {}, text)),
  );
  return xdr.opaque(Buffer.from(`${writeXml(cookie)}\0`));
}
