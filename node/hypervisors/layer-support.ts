/** What the layer store (data/domains/layers) needs of a hypervisor's adapter. */

import type { ListedChain } from "./backing-chain.ts";

/** The CDs and kernels that a VM's settings name. They travel as layers (protocol/layers.ts). */
export interface ReadOnlyFiles {
  /** Where the layers with such files lie on this host. */
  readonly folder: string;
  /** Returns those that this host can read. `file`: the name in the settings. `path`: where the contents are. */
  list(config: string): Promise<readonly { file: string; path: string }[]>;
  /** True if this host has the file itself, and uses that instead of the layer. */
  hasOwn(config: string, file: string): Promise<boolean>;
}

/** `hasOpen` tells whether the guest's process has a file open. It is missing if the VM is off. */
export type GuestChain = { listed: ListedChain; hasOpen?(path: string): boolean };

/** The qcow2 images with backing files of VMs that another program manages. */
export interface ManagedOverlays {
  /** Returns what the manager knows of the files below a disk. */
  chainOf(config: string, disk: string): Promise<GuestChain>;
  /**
   * Lets the guest's process write another name for the same backing file into the image's header. Returns false if the VM
   * is off, or no longer has the image.
   */
  nameBacking(config: string, image: { path: string; backing: string }): Promise<boolean>;
  /** Returns those of the layers that no VM or snapshot of the manager uses, whether Sojourn knows the VM or not. */
  unusedAmong(layers: readonly string[]): Promise<string[]>;
}
