/**
 * A host that can reboot while this machine does not. Its `reboot` hook only creates a file. The lab then ends the
 * host's processes, removes its bridges, and starts it with a new boot id. Without libvirt, its uptime begins anew too.
 */

import { randomUUID } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { readRecord } from "../../../node/control/maintain/record-schema.ts";
import { killQuietly } from "../../../node/system/process-start.ts";
import { uptimeMs } from "../../../node/system/uptime.ts";
import type { Step } from "../../../protocol/maintain/records.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { sojournJson } from "../../harness/executable.ts";
import { argumentsOf, isRunning } from "../../harness/processes.ts";
import { until } from "../../harness/waiting.ts";
import type { LibvirtHosts } from "../../hosts/libvirt/libvirt-hosts.ts";
import type { SiteCluster } from "../../hosts/sites/site-cluster.ts";
import { removeDeadlines } from "../failover/fuses.ts";

/**
 * Files through which the lab and the hooks talk. `down`: a hook has begun, and the host is not back. `reboot`: the host
 * wants to reboot. `hold` keeps the maintain hook running, and `fail` makes it fail.
 */
type Flag = "down" | "reboot" | "hold" | "fail";

const BOOT_ID = "/proc/sys/kernel/random/boot_id";
const BUILT_IN_LINKS = ["lo", "eth0", "br0"];

export class Machine {
  readonly name: string;
  readonly libvirt: LibvirtHosts | undefined;
  reboots = 0;
  /** The host stays off at its next reboot, until `boot` is called. */
  staysOff = false;
  readonly #cluster: SiteCluster;
  readonly #folder: string;

  constructor(name: string, cluster: SiteCluster, libvirt: LibvirtHosts | undefined) {
    this.name = name;
    this.libvirt = libvirt;
    this.#cluster = cluster;
    this.#folder = join(cluster.folder, `${name}.machine`);
    mkdirSync(this.#folder);
    this.#newBoot();
  }

  get host(): ClusterHost {
    return this.#cluster.host(this.name);
  }

  /** The words before the daemon's command line. Both ways into the host enter a mount namespace of its own. */
  get within(): string[] {
    const clock = 'exec unshare --time --boottime "$(cat "$0/uptime")" "$@"';
    const bootId = `grep -q boot_id /proc/self/mountinfo || mount --bind "$0/boot-id" ${BOOT_ID} && exec "$@"`;
    // libvirt's hook compares the start times of processes, so the daemon must share libvirt's clock.
    const place = this.libvirt?.place(this.name).within ?? [
      "sh",
      "-c",
      clock,
      this.#folder,
      ...this.#cluster.sites.within(this.name),
    ];
    return [...place, "sh", "-c", bootId, this.#folder];
  }

  /** How often the maintain hook has begun. */
  get hookRuns(): number {
    const path = join(this.#folder, "runs");
    return existsSync(path) ? readFileSync(path).length : 0;
  }

  /** The step that is stored on the host's disk. */
  get step(): Step | undefined {
    const path = join(this.host.dataDir, "maintain.json");
    const texts: string[] = existsSync(path) ? JSON.parse(readFileSync(path, "utf8")).records : [];
    const own = texts
      .map((text) => Buffer.from(text, "base64"))
      .find((bytes) => bytes.includes(`"host":"${this.host.hostId}"`));
    const read = own && readRecord(own);
    return typeof read === "object" ? read.record.turn?.step : undefined;
  }

  has(flag: Flag): boolean {
    return existsSync(join(this.#folder, flag));
  }

  set(flag: Flag, isOn: boolean): void {
    if (isOn) writeFileSync(join(this.#folder, flag), "");
    else rmSync(join(this.#folder, flag), { force: true });
  }

  installHook(name: "maintain" | "reboot"): void {
    const lines = {
      maintain:
        'echo >>runs; while [ -e hold ]; do sleep 0.1; done; [ -e fail ] && rm down && exit 7; touch "$SOJOURN_REBOOT"',
      reboot: "touch reboot",
    };
    const hooks = join(this.host.dataDir, "hooks");
    mkdirSync(hooks, { recursive: true });
    writeFileSync(join(hooks, name), `#!/bin/sh\ncd '${this.#folder}'\ntouch down\n${lines[name]}\n`, {
      mode: 0o755,
    });
  }

  /** Asks the kernel, not the daemon. */
  guestCount(): number {
    const isGuest = (pid: number): boolean =>
      argumentsOf(pid).some((word) => /guest-process\.[jt]s$|^guest=/.test(word));
    return this.#cluster.sites.pids(this.name).filter(isGuest).length;
  }

  /** Does what `sojourn-domains` and systemd do. A terminal on the host ends too. */
  async shutDown(): Promise<void> {
    const { sites } = this.#cluster;
    await this.#asUnit(["drain", "--nearest", "--all"], "SERVICE_RESULT=success");
    await this.host.stop();
    await this.libvirt?.killLibvirt(this.name);
    // A `sleep` holds the file systems of a host with libvirt.
    const pids = sites.pids(this.name).filter((pid) => argumentsOf(pid)[1] !== "infinity");
    for (const pid of pids) killQuietly(pid);
    await until(`the processes of ${this.name} end`, () => (pids.some(isRunning) ? undefined : true));
    removeDeadlines(this.host.dataDir);
    for (let link = this.#addedLink(); link !== undefined; link = this.#addedLink())
      sites.ip(this.name, [`link del ${link}`]);
    this.set("reboot", false);
  }

  async boot(): Promise<void> {
    this.#newBoot();
    this.reboots += 1;
    await this.libvirt?.startLibvirt(this.name);
    await this.host.start();
    this.set("down", false);
    await this.#asUnit(["undrain", "--crashed", "--back"]);
  }

  /** Like the unit, this ignores a failure. */
  async #asUnit(words: readonly string[], ...variables: string[]): Promise<void> {
    const within = ["env", ...variables];
    await sojournJson([...words, "--address", this.host.socketPath], { within }).catch(() => undefined);
  }

  #addedLink(): string | undefined {
    const links: { ifname: string; link_type: string }[] = JSON.parse(
      this.#cluster.sites.run(this.name, ["ip", "-j", "link"]),
    );
    return links.find((link) => link.link_type === "ether" && !BUILT_IN_LINKS.includes(link.ifname))?.ifname;
  }

  #newBoot(): void {
    writeFileSync(join(this.#folder, "boot-id"), `${randomUUID()}\n`);
    writeFileSync(join(this.#folder, "uptime"), `${1 - Math.floor(uptimeMs() / 1000)}`);
  }
}
