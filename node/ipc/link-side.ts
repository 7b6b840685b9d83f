/** The control process's methods for network links between hosts, as called by the data process. */

export type LinkSide = {
  /**
   * Links this host into the networks of a VM that is about to migrate here, and waits a few seconds at most for that.
   * Returns false if the VM has no card on such a network.
   */
  expect(domain: { id: string; hypervisor: string; config: string }): Promise<boolean>;
  /** Announces that a local VM's MAC addresses are on this host. Call this before its guest boots or resumes. */
  claim(domain: string): Promise<void>;
  /** Undoes `expect` and `claim`, unless the VM's record says that its guest is on this host. */
  giveUp(domain: string): Promise<void>;
};
