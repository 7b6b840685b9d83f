/** The errors about layers: base images, CDs and kernels. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const LAYER_ERRORS = {
  LAYER_CHANGED: entry<{ domain: string; path: string; use: string }>(
    1,
    "A base image, CD or kernel has changed: it no longer matches its checksum.",
    ({ domain, path, use }) =>
      `${path}, ${use} of ${domain}, has been written to, under this name or its original one`,
    () =>
      "put its old contents back, from a backup or from the file of this name on another host: a disk is valid only with its unchanged base image",
  ),
  LAYER_DAMAGED: entry<{ domain: string; path: string; use: string }>(
    1,
    "A base image, CD or kernel is damaged, although nothing has written to it.",
    ({ domain, path, use }) => `${path}, ${use} of ${domain}, is damaged: its SHA-256 no longer matches`,
    ({ domain }) =>
      `${toType`sojourn check ${domain}`} mends it from another host; if the error stays, replace this file by a sound copy, as from a backup`,
  ),
  LAYER_MISSING: entry<{ domain: string; path?: string; use: string }>(
    1,
    "A base image, CD or kernel of the VM is not on this host.",
    ({ domain, path, use }) => `this host lacks ${use} of ${domain}${path === undefined ? "" : `: ${path}`}`,
    () => "copy the file of this name from a host on which the VM has been, or from a backup",
  ),
} as const;
