/**
 * Lets a received VM run without delay. Its guest is frozen, and starting `xl` takes long on a busy dom0. So the VM is
 * looked up while its memory still arrives, and Xen is called from this process.
 */

import type { XenConfig } from "./config.ts";
import { prepareXenCalls, unpauseDomain } from "./xen-calls.ts";
import type { Xl } from "./xl.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";
import type { XenDomain } from "./xl-list.ts";

export class Arrivals {
  readonly #xl: Pick<Xl, "list" | "unpause">;
  readonly #found = new Map<string, Promise<XenDomain | undefined>>();

  constructor(xl: Pick<Xl, "list" | "unpause">) {
    this.#xl = xl;
  }

  /** Looks up the arriving VM in Xen, for `letRun`. Call this once xl has created it and is receiving its memory. */
  look(id: string): void {
    const isArriving = ({ uuid, name }: XenDomain): boolean => uuid === id && name.endsWith(INCOMING_SUFFIX);
    const found = this.#xl.list().then((domains) => domains.find(isArriving));
    this.#found.set(
      id,
      found.catch(() => undefined),
    );
    prepareXenCalls();
  }

  forget(id: string): void {
    this.#found.delete(id);
  }

  /**
   * Unpauses the VM that `look` has found, and returns it. Returns undefined if that failed: the caller then has to ask
   * xl for the VM's state.
   */
  async letRun(id: string, { type }: Pick<XenConfig, "type">): Promise<XenDomain | undefined> {
    const domain = await this.#found.get(id);
    this.forget(id);
    if (domain === undefined) return undefined;
    try {
      if (type === "hvm") await this.#xl.unpause(domain.domid);
      else unpauseDomain(domain.domid);
      return domain;
    } catch {
      return undefined;
    }
  }
}
