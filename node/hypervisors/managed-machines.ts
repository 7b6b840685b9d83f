/** Lets the daemon keep up with a VM that another program, such as libvirt, may change at any time. */

/** A disk as the VM's manager has it now. */
export type ManagedDisk = {
  name: string;
  path: string;
  isQcow2: boolean;
  /** The paths of the backing files that the manager lists. */
  backing: readonly string[];
  /** How many backing files the manager lists below it; undefined if it does not list them all. */
  depth: number | undefined;
  /** Throws HYPERVISOR_IMMOVABLE if Sojourn cannot take this disk over. */
  check(): Promise<void>;
};

/** A VM as Sojourn has recorded it. */
export type RecordedMachine = {
  id: string;
  name: string;
  config: string;
  vbds: readonly { name: string; path?: string; isQcow2?: boolean }[];
};

export interface ManagedMachines {
  /**
   * Returns the running guest's disks, or those of the next start if it is off. Undefined if this host does not own the
   * manager's definition, for example while the VM arrives. Throws if the manager does not answer.
   */
  disksOf(vm: RecordedMachine): Promise<ManagedDisk[] | undefined>;
  /**
   * Returns settings that any host accepts, with exactly the recorded disks and no layers. Leaves out the parts of the
   * VM that cannot migrate, or takes them from the recorded settings. Throws HYPERVISOR_IMMOVABLE if the guest does not use the recorded
   * disks.
   */
  settingsToSave(vm: RecordedMachine): Promise<string>;
  /** Calls `edited` at once when a user changes the VM's stored settings, without a call to the manager. Returns its end. */
  watchEdits(config: string, edited: (error: Error) => void): () => void;
  /** Returns the `earlier` settings, with the disks and the firmware's state of the `present` ones. */
  withPresentDisks(earlier: string, present: string): string;
}
