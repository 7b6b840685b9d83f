/**
 * The data process: it handles all bulk data (architecture.md), that is NBD exports, the data network, the stores and
 * the migrations. It is a child of the control process, shares its key, and ends with it. Its durable state is in the
 * control process's LevelDB and in files beside the disks. Guests outlive both processes.
 */

import { DATA_PROBE_THREADS, DATA_THREADS_ENVIRONMENT } from "../../storage/files/disk-threads.ts";
import { watchDisks } from "../../storage/files/hanging-disks.ts";
import { closeInheritedDescriptors } from "../../storage/files/inherited-descriptors.ts";
import type { NodeConfig } from "../config/config.ts";
import { keyFile } from "../config/data-folder.ts";
import { hostPaths } from "../config/host-paths.ts";
import { listenMultiaddrs } from "../config/listen.ts";
import { FaultPoints } from "../errors/fault-points.ts";
import type { ControlSide, DataFailure, DataReady } from "../ipc/control-side.ts";
import type { DataSide } from "../ipc/data-side.ts";
import { systemClock } from "../system/clock.ts";
import { beginDaemonProcess } from "../system/daemon-process.ts";
import type { Log } from "../system/log.ts";
import { keepFreedBuffers, returnMemoryAtRest } from "../system/memory-return.ts";
import { printableLines } from "../system/printable.ts";
import { parentPort, Rpc } from "../system/rpc.ts";
import { type AdmissionSnapshot, ClusterKeys } from "../transport/cluster-keys.ts";
import type { DialBackNetwork } from "../transport/dial-back.ts";
import { hostSigner } from "../transport/host-signer.ts";
import { type Identity, loadOrCreateIdentity } from "../transport/identity.ts";
import type { KeyRing } from "../transport/key-ring.ts";
import { Libp2pNetwork } from "../transport/libp2p-network.ts";
import type { MeetingPoint } from "../transport/meeting/meeting-point.ts";
import { reachingHiddenHosts } from "./hidden-hosts.ts";
import { hypervisorsOf } from "./hypervisors.ts";
import type { Leases } from "./leases/leases.ts";
import { buildParts, buildService, type DataHost, startParts } from "./parts.ts";
import { useSpawnerWhenNeeded } from "./spawning.ts";

/**
 * With `wan` timings a handshake may take this long: on a full line, each of its round trips waits behind disk data.
 */
const FAR_DIAL_MS = 45_000;

const served: { service?: DataSide; leases?: Leases } = {};
const rpc = new Rpc(parentPort(), served);

async function main(): Promise<void> {
  const config = JSON.parse(process.env.SOJOURN_DATA_CONFIG ?? "{}") as NodeConfig;
  await closeInheritedDescriptors(hostPaths(config.dataDir).metadata);
  const { meetings, ...host } = await openHost(config);
  const { network } = host;
  watchDisks({ home: config.dataDir, threads: DATA_PROBE_THREADS });
  // The pool runs by now. Guests and hooks must not inherit its settings.
  for (const name of Object.keys(DATA_THREADS_ENVIRONMENT)) delete process.env[name];
  useSpawnerWhenNeeded(host.log);
  const parts = buildParts(host);
  const service = buildService(parts);
  served.leases = parts.leases;
  served.service = {
    ...service,
    dialBack: (address, nonce) => network.dialBack(address, nonce),
    meetings,
    stop: async () => {
      await service.stop();
      process.disconnect?.();
    },
  };
  await startParts(parts);
  rpc.notify("ready", { addresses: network.addresses() } satisfies DataReady);
  // Do this last: it loads the C library, and the start need not wait for that.
  keepFreedBuffers();
}

async function openHost(
  config: NodeConfig,
): Promise<DataHost & { network: DialBackNetwork; meetings: MeetingPoint }> {
  const log = beginDaemonProcess({ process: "data", host: config.name });
  const { privateKey, hostId } = await loadOrCreateIdentity(keyFile(config.dataDir));
  const control = rpc.remote<ControlSide>() as unknown as ControlSide;
  const keys = new ClusterKeys(systemClock, await control.admission());
  const listening = bulkNetwork(config, { privateKey, log, keys });
  rpc.onNotice<AdmissionSnapshot>("admission", (snapshot) => {
    keys.update(snapshot);
    listening.recheck();
  });
  listening.onAddresses((addresses) => rpc.notify("addresses", { addresses } satisfies DataReady));
  listening.onNarrowPaths((ips) => rpc.notify("narrow", ips));
  const network = reachingHiddenHosts(listening, { control, relay: config.relay });
  const faults = FaultPoints.fromEnvironment(process.env, {
    enabled: config.faults,
    pidsToKill: () => [process.ppid],
    onFault: (fault) => log.warn("fault point fires", { point: fault.point, action: fault.action.type }),
  });
  return {
    config,
    self: hostId,
    control,
    clock: systemClock,
    log,
    faults,
    network,
    meetings: listening.meetings,
    sign: hostSigner(privateKey),
    hypervisorsOf,
    changed: (domain) => rpc.notify("changed", domain),
    progress: (domain, progress) => rpc.notify("progress", { domain, progress }),
  };
}

function bulkNetwork(
  { data, membership }: NodeConfig,
  { keys, ...deps }: { privateKey: Identity["privateKey"]; log: Log; keys: KeyRing },
): Libp2pNetwork {
  const announce = data.announce === undefined ? {} : { announce: data.announce };
  return new Libp2pNetwork(deps, {
    role: "data",
    keys,
    listen: listenMultiaddrs(data.listen),
    ...announce,
    ...(membership.timings === "wan" && { dialTimeoutMs: FAR_DIAL_MS }),
  });
}

// The data process cannot store anything durably without the control process, so it ends together with it. The
// guests' requests wait until the next data process runs.
process.on("disconnect", () => process.exit());
process.on("SIGTERM", () => undefined);
process.on("SIGINT", () => undefined);

returnMemoryAtRest();
main().catch((error: unknown) => {
  const { code = "INTERNAL", message, detail, stack } = error as Error & Partial<DataFailure>;
  // An unexpected error: print its stack, because the message alone would not help.
  if (detail === undefined) process.stderr.write(`${printableLines(`${stack}`)}\n`);
  rpc.notify("failed", { code, message, detail } satisfies DataFailure);
  process.exitCode = 1;
  process.disconnect?.();
});
