/** Sites whose hosts have a libvirt each, and a daemon that uses it. Needs root, and libvirt's packages (host-root.ts). */

import { commandLine } from "../../harness/executable.ts";
import { IMAGES } from "../../hosts/libvirt/install.ts";
import { LibvirtHosts } from "../../hosts/libvirt/libvirt-hosts.ts";
import { SiteCluster } from "../../hosts/sites/site-cluster.ts";
import type { Layout, Sites } from "../../hosts/sites/sites.ts";

export type LibvirtSitesOptions = Layout & {
  /** The first member founds the cluster. */
  members: readonly string[];
  /** The members that have libvirt. */
  withLibvirt: readonly string[];
  /** Changes the hosts' networks before anything runs on them. */
  prepare?(sites: Sites): void;
};

export class LibvirtSites {
  readonly cluster: SiteCluster;
  readonly libvirt: LibvirtHosts;

  private constructor(cluster: SiteCluster, libvirt: LibvirtHosts) {
    this.cluster = cluster;
    this.libvirt = libvirt;
  }

  /** Resolves when all members know each other. */
  static async start({
    members,
    withLibvirt,
    prepare,
    ...layout
  }: LibvirtSitesOptions): Promise<LibvirtSites> {
    const env = { SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" };
    const cluster = await SiteCluster.start({ ...layout, members: [], all: { env } });
    let libvirt: LibvirtHosts | undefined;
    try {
      prepare?.(cluster.sites);
      libvirt = await LibvirtHosts.start(withLibvirt, "12", {
        networkOf: (name) => cluster.sites.within(name),
      });
      const lab = new LibvirtSites(cluster, libvirt);
      await lab.#form(members, withLibvirt);
      return lab;
    } catch (error) {
      await libvirt?.stop();
      await cluster.stop();
      throw error;
    }
  }

  /** Types a command of Sojourn on a host with libvirt, as its administrator does. */
  sojourn(host: string, ...args: readonly string[]): Promise<string> {
    return this.libvirt.run(host, ...commandLine([...args, "--address", this.cluster.host(host).socketPath]));
  }

  async stop(): Promise<void> {
    await this.libvirt.stop();
    await this.cluster.stop();
  }

  async #form([founder = "", ...others]: readonly string[], withLibvirt: readonly string[]): Promise<void> {
    const { cluster, libvirt } = this;
    const optionsOf = (name: string) =>
      withLibvirt.includes(name) ? { within: libvirt.place(name).within } : {};
    const { token } = await (await cluster.found(founder, optionsOf(founder))).call("invite", {
      uses: others.length,
    });
    await Promise.all(others.map((name) => cluster.join(name, token, optionsOf(name))));
    const setUp = async (name: string): Promise<void> => {
      await libvirt.virsh(name, `pool-create-as --name default --type dir --target ${IMAGES}`);
      await libvirt.run(
        name,
        ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", cluster.host(name).dataDir]),
      );
      libvirt.reload(name);
    };
    await Promise.all([...withLibvirt.map(setUp), cluster.formed()]);
  }
}
