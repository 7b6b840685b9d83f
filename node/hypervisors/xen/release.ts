/**
 * Builds a configuration with which xl runs a VM without Sojourn. It belongs in the folder where administrators keep
 * the configurations of other VMs.
 */

import { dirname, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import type { DomainSpec, Release } from "../hypervisor.ts";
import { bootFile } from "./boot-files.ts";
import { parseXenConfig, type XenHostOptions } from "./config.ts";
import { plainConfig } from "./xl-config.ts";

export function releaseToXl(spec: DomainSpec, host: XenHostOptions): Release {
  const config = parseXenConfig(spec.config);
  const folder = dirname(host.configFolder);
  const path = join(folder, `${spec.name}.cfg`);
  const files = [config.kernel, config.initrd].filter((name) => name !== undefined);
  return {
    file: { path, text: plainConfig(spec, config, host) },
    lines: [
      `${toType`xl create ${path}`} boots it; with ${toType`ln -s ${path} ${join(folder, "auto")}/`}, so does every start of this host`,
      ...files.map((name) => `it boots from ${bootFile(name, config, host)}, which is in Sojourn's folder`),
    ],
  };
}
