/** Names the files and folders in a host's data folder. */

import { mkdirSync } from "node:fs";
import { join } from "node:path";

export type HostPaths = {
  readonly dataDir: string;
  readonly metadata: string;
  /**
   * A file that only occupies disk space. It is deleted when the disk is full, so that the metadata can still be
   * written.
   */
  readonly reserve: string;
  readonly nbdSocket: string;
  /** Contains a folder for each VM, with the files of its hypervisor process. */
  readonly runDir: string;
  /**
   * The folder with the sockets at which guests' QEMUs reach the daemon. These QEMUs run as other users than the
   * daemon, so this folder has other permissions than the rest.
   */
  readonly guestSockets: string;
  /** Kernels and initial ramdisks of VMs without a boot loader. */
  readonly kernels: string;
  /** The kernels and CDs that have come with Xen's VMs from other hosts. */
  readonly layers: string;
  /** The programs that the operator wants to be run at certain events: see `hooks-folder.ts`. */
  readonly hooks: string;
  /** The file that lists the VMs which `drain` has stopped. */
  readonly drained: string;
  /** The file that lists the busy guests which are being restarted on another host, or on this one. */
  readonly restarts: string;
  /** The folder of the audit log: who changed what on this host. */
  readonly audit: string;
  /** The file with the events of the cluster that this host has noticed. */
  readonly events: string;
  /** The file that lists the VMs which are meant to have no replica. */
  readonly singleCopy: string;
  /** The file with the sessions of the browsers that are signed in. */
  readonly sessions: string;
  /** The file with the problems that the notify hook has told, or still has to tell. */
  readonly notices: string;
  /** The failovers and failed migrations that an operator has acknowledged. */
  readonly acknowledged: string;
  /** The folder with the cluster's network records, and the scripts that tear those networks down on this host. */
  readonly networks: string;
  /** Contains a folder for each VM, with the files of its virtual disks and their logs. It may be a mount point. */
  readonly vbds: string;
  domainFolder(domain: string): string;
  /** Returns the path of a new virtual disk's file. The disk's two logs get paths beside it. */
  vbdFile(domain: string, vbd: string, format?: "raw" | "qcow2"): string;
  dirtyLog(domain: string, vbd: string): string;
  /** The file with a checksum for each of the disk's blocks. */
  sums(domain: string, vbd: string): string;
  presenceLog(domain: string, vbd: string): string;
  /** The file for the old contents of blocks that the guest overwrites while a recovery point of the VM is sent. */
  asideFile(domain: string, vbd: string): string;
  /**
   * The undo log: the blocks of this host's replica that a newer recovery point overwrote. `name` differs for each
   * point.
   */
  undoLog(domain: string, vbd: string, name: string): string;
  /** The file with the encrypted memory of a VM that has left this host. */
  keptMemory(domain: string): string;
  /** The file in which 0.6.0 kept that memory, unencrypted. The daemon deletes it when it starts. */
  plainKeptMemory(domain: string): string;
  /** The file that records which VM settings each replica's host last accepted. */
  acceptedSettings(domain: string): string;
  /** The hosts whose copies may be newer than disks that another program has written to. */
  newerCopies(domain: string): string;
  /** The recovery points that this host keeps for a week without proof that their VM lacks their writes. */
  keptInDoubt: string;
  /** The file that records which hosts the operator chose for the VM's replicas. */
  replicaChoices(domain: string): string;
  /** The file with the blocks that the VM's replicas lacked when it came to this host. */
  lacks(domain: string): string;
  /** The file with the blocks that the replicas of all VMs lacked when the daemon stopped. */
  readonly lacksAtStop: string;
  /** The file that lists the logical volumes which were made read-only for a reboot. */
  readonly volumeProofs: string;
  /** The file that lists the files used by the VM's guest. */
  guestFiles(domain: string): string;
  /** The file by which the VM's files and devices outside the data folder are recognised. */
  fileNotes(domain: string): string;
};

export function hostPaths(dataDir: string): HostPaths {
  const vbds = join(dataDir, "vbds");
  const domainFolder = (domain: string): string => join(vbds, domain);
  return {
    dataDir,
    metadata: join(dataDir, "metadata"),
    reserve: join(dataDir, "metadata.reserve"),
    nbdSocket: join(dataDir, "run", "nbd.sock"),
    runDir: join(dataDir, "run"),
    guestSockets: join(dataDir, "run", "guests"),
    kernels: join(dataDir, "kernels"),
    layers: join(vbds, "layers"),
    hooks: join(dataDir, "hooks"),
    drained: join(dataDir, "drained.json"),
    restarts: join(dataDir, "restarts.json"),
    audit: join(dataDir, "audit"),
    events: join(dataDir, "events.jsonl"),
    singleCopy: join(dataDir, "put-away.json"),
    sessions: join(dataDir, "sessions.json"),
    notices: join(dataDir, "notices.json"),
    acknowledged: join(dataDir, "acknowledged.json"),
    networks: join(dataDir, "networks"),
    vbds,
    domainFolder,
    vbdFile: (domain, vbd, format = "raw") => join(domainFolder(domain), `${vbd}.${format}`),
    dirtyLog: (domain, vbd) => join(domainFolder(domain), `${vbd}.written`),
    sums: (domain, vbd) => join(domainFolder(domain), `${vbd}.sums`),
    presenceLog: (domain, vbd) => join(domainFolder(domain), `${vbd}.missing`),
    asideFile: (domain, vbd) => join(domainFolder(domain), `${vbd}.cut`),
    undoLog: (domain, vbd, name) => join(domainFolder(domain), `${vbd}.undo-${name}`),
    keptMemory: (domain) => join(domainFolder(domain), "memory.encrypted"),
    plainKeptMemory: (domain) => join(domainFolder(domain), "memory.kept"),
    newerCopies: (domain) => join(domainFolder(domain), "newer-copies.json"),
    keptInDoubt: join(dataDir, "kept-in-doubt.json"),
    acceptedSettings: (domain) => join(domainFolder(domain), "accepted-settings.json"),
    replicaChoices: (domain) => join(domainFolder(domain), "replica-choices.json"),
    lacks: (domain) => join(domainFolder(domain), "replicas-lack.json"),
    lacksAtStop: join(dataDir, "replicas-lack.json"),
    volumeProofs: join(dataDir, "volume-proofs.json"),
    guestFiles: (domain) => join(dataDir, "run", "files", `${domain}.json`),
    fileNotes: (domain) => join(dataDir, "file-notes", `${domain}.json`),
  };
}

export function makeDomainFolder(paths: HostPaths, domain: string): void {
  mkdirSync(paths.domainFolder(domain), { recursive: true, mode: 0o700 });
}
