/** The hosts' hooks for `sojourn maintain`. Each waits for the week, which so decides what happens in a host's turn. */

import { existsSync, mkdirSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import type { ClusterHost } from "../../harness/cluster.ts";

const HOOKS = ["maintain", "reboot"] as const;
const ENDINGS = { success: "exit 0", failure: "exit 7", reboot: 'touch "$SOJOURN_REBOOT"' };

export class Hooks {
  readonly #folder: string;
  readonly #hosts: readonly ClusterHost[];

  /** Installs the hooks. They talk to this process through `folder`, which all hosts must see. */
  constructor(folder: string, hosts: readonly ClusterHost[]) {
    this.#folder = folder;
    this.#hosts = hosts;
    mkdirSync(folder);
    const wait = 'until [ -e ending ]; do [ -d "$PWD" ] || exit; sleep 0.2; done\nmv ending last\n. ./last\n';
    for (const { name, dataDir } of hosts) {
      mkdirSync(join(dataDir, "hooks"), { recursive: true });
      for (const hook of HOOKS) {
        const script = `#!/bin/sh -e\ncd '${folder}'\n: >${name}.${hook}\n${hook === "maintain" ? wait : ""}`;
        writeFileSync(join(dataDir, "hooks", hook), script, { mode: 0o755 });
      }
    }
  }

  /** Returns a host on which this hook has begun, once for each time. */
  begun(hook: (typeof HOOKS)[number]): string | undefined {
    const markOf = (host: string): string => join(this.#folder, `${host}.${hook}`);
    const host = this.#hosts.find(({ name }) => existsSync(markOf(name)))?.name;
    if (host !== undefined) rmSync(markOf(host));
    return host;
  }

  /** Lets the waiting `maintain` hook end. */
  end(how: keyof typeof ENDINGS): void {
    writeFileSync(join(this.#folder, "next"), `${ENDINGS[how]}\n`);
    renameSync(join(this.#folder, "next"), join(this.#folder, "ending"));
  }

  remove(): void {
    rmSync(this.#folder, { recursive: true });
    for (const { dataDir } of this.#hosts) for (const hook of HOOKS) rmSync(join(dataDir, "hooks", hook));
  }
}
