/** What the layer store (data/domains/layers) needs of a hypervisor's adapter. */

import type { ListedChain } from "./backing-chain.ts";

/** The CDs and kernels that a VM's settings name. They travel as layers (protocol/layers.ts). */
export interface ReadOnlyFiles {
  /** The folder in which this host stores these layers. */
  readonly folder: string;
  /** Lists the files that this host can read. `file`: the name in the settings. `path`: where the contents are. */
  list(config: string): Promise<readonly { file: string; path: string }[]>;
  /** True if this host has the file itself, and uses that instead of the layer. */
  hasOwn(config: string, file: string): Promise<boolean>;
  /** Where that file is, so that its contents can be compared with the layer's. Missing if `hasOwn` compares them. */
  ownPath?(file: string): string;
}

/** `hasOpen` tells whether the guest's process has a file open. It is missing if the VM is off. */
export type GuestChain = { listed: ListedChain; hasOpen?(path: string): boolean };

/** A file or device that a VM has. `isWritten`: it is the VM's disk, and not its backing file, CD or kernel. */
export type FileUse = { path: string; isWritten: boolean; uuid: string; vm: string };

/** Access to the qcow2 overlays of VMs that another program, such as libvirt, manages. */
export interface ManagedOverlays {
  /** Returns the disk's backing chain, as the manager reports it. */
  chainOf(config: string, disk: string): Promise<GuestChain>;
  /**
   * Makes the guest's process rewrite the backing file's name in the image header. The file itself stays the same.
   * Returns false if the VM is off, or no longer has the image.
   */
  nameBacking(config: string, image: { path: string; backing: string }): Promise<boolean>;
  /** Returns the files of all the manager's VMs, also of those unknown to Sojourn. Rejects if it does not answer. */
  filesInUse(): Promise<FileUse[]>;
  /** Returns the layers that none of the manager's VMs or snapshots use. VMs unknown to Sojourn count too. */
  unusedAmong(layers: readonly string[]): Promise<string[]>;
}
