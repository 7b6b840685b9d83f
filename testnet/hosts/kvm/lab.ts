/** The two hosts with their network, and the record of what was typed and checked. */

import { appendFileSync } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Check, check } from "../../labs/tour/checks.ts";
import { type HostImage, type Release, withPackage } from "./host-image.ts";
import { KvmHost, type Security } from "./kvm-host.ts";
import { Network } from "./network.ts";

export type LabOptions = {
  release: Release;
  image: HostImage;
  qemu: readonly string[];
  security: Security;
  /** Returns the path of the Debian package to install. */
  packageFile: () => Promise<string>;
  say: (what: string) => void;
};

const BASE_DISK = "base.raw";

export class Lab {
  /** Has the hosts' disks, their consoles' output and `commands.log`. Its path is short enough for sockets. */
  readonly folder: string;
  readonly network: Network;
  readonly hosts: readonly [KvmHost, KvmHost];
  readonly hasSelinux: boolean;
  readonly checks: Check[] = [];
  readonly packageFile: () => Promise<string>;
  readonly say: (what: string) => void;
  readonly #image: HostImage;

  constructor({ release, image, qemu, security, packageFile, say }: LabOptions) {
    this.hasSelinux = security !== "apparmor";
    const name = `sojourn-kvm-${release}${this.hasSelinux ? "-selinux" : ""}`;
    const folder = join(tmpdir(), name);
    const network = new Network(name);
    const log = (text: string): void =>
      appendFileSync(join(folder, "commands.log"), `${new Date().toISOString()} ${text}\n`);
    this.folder = folder;
    this.network = network;
    this.hosts = [
      new KvmHost({ name: "alpha", number: 1, folder, image, network, qemu, security, log }),
      new KvmHost({ name: "beta", number: 2, folder, image, network, qemu, security, log }),
    ];
    this.packageFile = packageFile;
    this.say = say;
    this.#image = image;
  }

  other(host: KvmHost): KvmHost {
    return this.hosts[0] === host ? this.hosts[1] : this.hosts[0];
  }

  /** Does the same on both hosts at once. */
  onBoth<T>(work: (host: KvmHost) => Promise<T>): Promise<T[]> {
    return together(this.hosts.map(work));
  }

  /** Records a check. The step goes on if it has failed. */
  expect(name: string, ok: boolean, detail: string): void {
    this.checks.push(check(name, ok, detail));
    if (!ok) this.say(`FAILED ${name}: ${detail}`);
  }

  /** Boots new hosts, in place of any that an earlier run has kept. */
  async create(): Promise<void> {
    await this.end();
    await rm(this.folder, { recursive: true, force: true });
    await mkdir(this.folder, { mode: 0o700 });
    const base = join(this.folder, BASE_DISK);
    await withPackage(this.#image, await this.packageFile(), base);
    await this.network.create(this.hosts.map(({ name }) => name));
    await this.onBoth(async (host) => {
      await host.makeDisks(base);
      await host.boot();
    });
  }

  async pause(): Promise<void> {
    await this.onBoth(async (host) => host.isOn && host.pause());
  }

  /** Goes on with the hosts that an earlier run has kept. */
  async resume(): Promise<void> {
    if (!this.hosts.some(({ isOn }) => isOn))
      throw new Error("no hosts were kept: begin with the first step, and add --keep");
    await this.onBoth((host) => (host.isOn ? host.resume() : host.boot()));
    await this.onBoth((host) => host.must("true"));
    await this.onBoth((host) => host.must(`date -s @${Date.now() / 1000}`));
  }

  /** Turns the hosts off. Their logs stay in the folder. */
  async end(): Promise<void> {
    await this.onBoth((host) => host.cutPower());
    await this.network.remove();
    await rm(join(this.folder, BASE_DISK), { force: true });
    for (const { name } of this.hosts)
      for (const disk of [`${name}.qcow2`, `${name}.volumes.qcow2`])
        await rm(join(this.folder, disk), { force: true });
  }
}

/** Like `Promise.all`, but rejects only when all have ended: no command runs on into the next step. */
export async function together<T>(works: readonly Promise<T>[]): Promise<T[]> {
  await Promise.allSettled(works);
  return Promise.all(works);
}
