/** A guest whose writes to two vbds depend on each other, so that a copy shows whether it is one instant of both. */

import type { Site, SiteHost } from "./site.ts";

export const DOMAIN = "writer";

/** `steps`: how far the writer had come. `isClean`: its file systems need no recovery, as after a freeze. */
export type WriterState = { steps: number; isClean?: boolean };

export type Writer<Host extends SiteHost> = {
  readonly site: Site<Host>;
  create(host: Host): Promise<void>;
  /** Waits until the domain has booted on this host, checks what it has found there, and lets it write on. Throws the fault. */
  booted(host: Host): Promise<WriterState>;
  /** Checks copies of the domain's vbds, and may change them. Throws the fault. */
  check(files: readonly string[]): Promise<WriterState>;
  /** Called when the domain's host is lost, and at the end. */
  end(): Promise<void>;
};
