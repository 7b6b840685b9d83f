/**
 * Extends a libvirt network, such as `default`, to other hosts. On a host that is not attached to the LAN, a transient
 * libvirt network of that name points to the cluster network's bridge. libvirt's persistent definition is unchanged,
 * and applies again when the transient network ends.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { commandLine, toType } from "../../../../protocol/command-text.ts";
import { isPlainName } from "../../../../protocol/names.ts";
import { elementsAt, parseXml, textAt } from "../../../hypervisors/libvirt/xml.ts";
import { interfaceCalled } from "../../../system/interfaces.ts";
import type { Site } from "./bridges.ts";
import { Hindered, runTool } from "./programs.ts";
import { scriptName, type UndoScripts } from "./undo-scripts.ts";

/** `isBridged`: the network only names a bridge that libvirt has not made. */
type Described = { uuid: string; bridge: string | undefined; isBridged: boolean };

export class LibvirtNetworks {
  readonly #socketFolder: string;
  readonly #scripts: UndoScripts;
  #hasAnswered = false;
  #probe: Promise<unknown> | undefined;

  constructor(socketFolder: string, scripts: UndoScripts) {
    this.#socketFolder = socketFolder;
    this.#scripts = scripts;
  }

  /**
   * Whether libvirt has answered the last question. If not, asks it again in the background. A hung libvirt holds up
   * each question for 20 s, so a routine check asks this first.
   */
  isAnswering(): boolean {
    if (this.#hasAnswered || this.#uri() === undefined) return true;
    this.#probe ??= this.#names()
      .catch(() => undefined)
      .finally(() => {
        this.#probe = undefined;
      });
    return false;
  }

  /**
   * Returns the name of the libvirt network that has made this bridge. `orStopped`: or that would make it when it is
   * started. Throws Hindered.
   */
  async ownerOf(bridge: string, { orStopped = false } = {}): Promise<string | undefined> {
    if (this.#uri() === undefined) return undefined;
    for (const name of (await this.#names(...(orStopped ? ["--all"] : []))).filter(isPlainName)) {
      const described = await this.#describe(name);
      if (described.bridge === bridge && !described.isBridged) return name;
    }
    return undefined;
  }

  /**
   * Stops this host's own libvirt network of that name, if no guest uses it. Replacing it needs the user's request
   * (`isAttached`), even if it is already stopped. Returns whether `lead` must be called next. Throws Hindered.
   */
  async makeWay(site: Site, libvirt: string, { isAttached }: { isAttached: boolean }): Promise<boolean> {
    if (this.#uri() === undefined) return false;
    const isActive = (await this.#names()).includes(libvirt);
    if (!isActive && !(await this.#names("--all")).includes(libvirt)) return true;
    const { bridge = "", isBridged } = await this.#describe(libvirt);
    if (isBridged && bridge === site.name) return !isActive;
    const attach = toType`sojourn network attach ${site.name}`;
    const reason = `libvirt has a network ${libvirt} of its own there`;
    if (!isAttached) throw new Hindered({ reason, remedy: `${attach} there replaces it`, isOtherLan: true });
    const script = scriptName("6-libvirt-start", site.id);
    if (!isActive) {
      // The network was stopped already, so the undo script starts nothing. It only tells `detach` to free the name.
      if (!this.#scripts.has(script)) await this.#scripts.write(script, []);
      return true;
    }
    // Older versions of libvirt put a port of their own into the bridge.
    const guests = interfaceCalled(bridge)?.ports?.filter((port) => port !== `${bridge}-nic`) ?? [];
    if (guests.length > 0) {
      const remedy = `shut down the guests on ${bridge}, and run ${attach} there`;
      throw new Hindered({ reason: `${reason}, which is in use`, remedy, isOtherLan: true });
    }
    await this.#scripts.write(script, [`${this.#line("net-start", libvirt)} >/dev/null 2>&1 || true`]);
    await this.#virsh("net-destroy", libvirt);
    return true;
  }

  /** Starts the transient libvirt network that leads to the site's bridge. Throws Hindered. */
  async lead(site: Site, libvirt: string): Promise<void> {
    const isDefined = (await this.#names("--all")).includes(libvirt);
    const uuid = isDefined ? `<uuid>${(await this.#describe(libvirt)).uuid}</uuid>` : "";
    await this.#scripts.write(scriptName("4-libvirt", site.id), [
      `if ${this.#line("net-dumpxml", libvirt)} 2>/dev/null | grep -q "<forward mode='bridge'"; then`,
      `  ${this.#line("net-destroy", libvirt)} >/dev/null 2>&1 || true`,
      "fi",
    ]);
    const xml = `<network><name>${libvirt}</name>${uuid}<forward mode='bridge'/><bridge name='${site.name}'/></network>`;
    // virsh wants a file, and cannot open the socket that Node gives a child as its input. A pipe will do.
    await runTool("sh", ["-c", `cat | ${this.#line("net-create", "/dev/stdin")}`], xml);
  }

  async #names(...options: readonly string[]): Promise<string[]> {
    return (await this.#virsh("net-list", "--name", ...options)).split("\n").filter((name) => name !== "");
  }

  async #describe(name: string): Promise<Described> {
    const network = parseXml(await this.#virsh("net-dumpxml", name));
    return {
      uuid: textAt(network, "uuid"),
      bridge: elementsAt(network, "bridge")[0]?.attributes.name,
      isBridged: elementsAt(network, "forward")[0]?.attributes.mode === "bridge",
    };
  }

  async #virsh(...words: readonly string[]): Promise<string> {
    this.#hasAnswered = false;
    const output = await runTool("virsh", ["--quiet", "--connect", this.#uri()!, ...words]);
    this.#hasAnswered = true;
    return output;
  }

  #line(...words: readonly string[]): string {
    return commandLine`virsh --quiet --connect ${this.#uri()!} ${words}`;
  }

  /** Returns libvirt's URI; undefined if this host has no libvirt. */
  #uri(): string | undefined {
    const sockets = ["virtqemud-sock", "libvirt-sock"].map((name) => join(this.#socketFolder, name));
    const socket = sockets.find((path) => existsSync(path));
    return socket && `qemu+unix:///system?socket=${socket}`;
  }
}
