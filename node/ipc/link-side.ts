/** What the data process asks of the links of the networks, which the control process keeps. */

export type LinkSide = {
  /**
   * Links this host into the networks of a VM that is about to migrate here, and waits a few seconds at most for that.
   * Returns false if the VM has no card on such a network.
   */
  expect(domain: { id: string; hypervisor: string; config: string }): Promise<boolean>;
  /** Claims the MAC addresses of a VM that this host owns. Call this before its guest boots or resumes. */
  claim(domain: string): Promise<void>;
  /** Undoes `expect` and `claim`, unless the VM's record says that its guest is on this host. */
  giveUp(domain: string): Promise<void>;
};
