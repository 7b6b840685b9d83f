/** Receives the events of VMs from libvirt. A VM need not exist yet. */

import type { GuestListener } from "../hypervisor.ts";
import type { RpcConnection } from "./rpc-connection.ts";
import { domainArgument, readDomainRef } from "./rpc-protocol.ts";
import * as xdr from "./xdr.ts";

/** libvirt's number for the class of life cycle events, and for some events in it. */
const LIFECYCLE = 0;
const STARTED = 2;
const RESUMED = 4;
const STOPPED = 5;
const CRASHED = 8;

/** An event of QEMU, in the form of QMP. */
export type MonitorEvent = {
  event: string;
  data: Record<string, unknown>;
  timestamp: { seconds: number; microseconds: number };
};

export type DomainListener = {
  onEvent(event: MonitorEvent): void;
  /** Called when the VM's QEMU has ended. */
  onStopped?(): void;
};

/** Subscribes to a VM's events. Once resolved, it misses none until the connection closes. One VM per connection. */
export async function listenToDomain(
  connection: RpcConnection,
  uuid: string,
  listener: DomainListener,
): Promise<void> {
  connection.on("event", (procedure, body) => {
    // Skip the registration's number and the VM's identity: libvirt sends only this VM's events.
    body.int();
    readDomainRef(body);
    if (procedure === "DOMAIN_MONITOR_EVENT") listener.onEvent(readMonitorEvent(body));
    if (procedure === "DOMAIN_EVENT_CALLBACK_LIFECYCLE" && body.int() === STOPPED) listener.onStopped?.();
  });
  const domain = xdr.optional(domainArgument(uuid));
  const allEvents = xdr.optionalString(undefined);
  await connection.call("CONNECT_DOMAIN_MONITOR_EVENT_REGISTER", domain, allEvents, xdr.int(0));
  await connection.call("CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY", xdr.int(LIFECYCLE), domain);
}

/** Calls `changed` whenever the guest of any VM has started, ended or been resumed, until the connection closes. */
export async function listenToLifecycles(connection: RpcConnection, changed: GuestListener): Promise<void> {
  connection.on("event", (procedure, body) => {
    if (procedure !== "DOMAIN_EVENT_CALLBACK_LIFECYCLE") return;
    const [_registration, { uuid }, event] = [body.int(), readDomainRef(body), body.int()];
    if ([STARTED, STOPPED, CRASHED].includes(event)) changed(uuid);
    if (event === RESUMED) changed(uuid, "resumed");
  });
  const allDomains = xdr.optional(undefined);
  await connection.call("CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY", xdr.int(LIFECYCLE), allDomains);
}

function readMonitorEvent(body: xdr.XdrReader): MonitorEvent {
  const event = body.string();
  const timestamp = { seconds: body.hyper(), microseconds: body.int() };
  return { event, timestamp, data: JSON.parse(body.optionalString() ?? "{}") };
}
