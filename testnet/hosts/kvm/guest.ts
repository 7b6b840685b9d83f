/** A guest of the lab: how it is made, where it runs, and what it says of itself. */

import { randomUUID } from "node:crypto";
import { makeVolume, untilOnHost } from "../nested-host.ts";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";

export type GuestKind = {
  name: string;
  /** The last byte of its MAC address and of its IP address. */
  number: number;
  /** Its processor in libvirt. Without one it is a `qemu` domain of Sojourn's own. */
  cpu?: "host-model" | "host-passthrough";
  /** True if it has a BIOS, no TPM and few devices, so that it boots and moves fast. */
  isSmall?: boolean;
  /** True if its image is an overlay on a base image, and it has a CD. */
  hasLayers?: boolean;
};

/** What the guest says of itself. `lastEnd` is how it ended before this boot. */
export type GuestState = { bootId: string; note: string; lastEnd: string; clockErrorS: number };

export const WEB: GuestKind = { name: "web", number: 0x11, cpu: "host-model" };
export const DB: GuestKind = { name: "db", number: 0x12, cpu: "host-passthrough", hasLayers: true };
export const PLAIN: GuestKind = { name: "plain", number: 0x13 };
export const SMALL: GuestKind = { name: "small", number: 0x14, cpu: "host-model", isSmall: true };

export const IMAGES = "/var/lib/libvirt/images";
const BASE = "/srv/base.qcow2";
const CD = `${IMAGES}/seed.iso`;
export const VOLUME_BYTES = 8 << 20;
/** A boot with UEFI takes five minutes while the host moves two other guests. */
const BOOT_TIMEOUT_MS = 900_000;
const ANSWER_TIMEOUT_S = 60;

export class Guest {
  readonly name: string;
  readonly isOfLibvirt: boolean;
  readonly #lab: Lab;
  readonly #kind: GuestKind;
  readonly #mac: string;
  readonly #address: string;

  constructor(lab: Lab, kind: GuestKind) {
    this.name = kind.name;
    this.isOfLibvirt = kind.cpu !== undefined;
    this.#lab = lab;
    this.#kind = kind;
    this.#mac = `52:54:00:cc:00:${kind.number.toString(16)}`;
    this.#address = `192.168.122.${kind.number}`;
  }

  /** Makes the guest with a qcow2 image and a logical volume, and resolves when it has booted. */
  async install(host: KvmHost): Promise<void> {
    const { name, cpu, isSmall, hasLayers } = this.#kind;
    const image = `${cpu === undefined ? "/srv" : IMAGES}/${name}.qcow2`;
    await host.must(`qemu-img convert -O qcow2 /srv/guest.raw ${hasLayers ? BASE : image}`);
    if (hasLayers)
      await host.must(
        `qemu-img create -f qcow2 -F qcow2 -b ${BASE} ${image} && xorrisofs -quiet -o ${CD} /etc/hosts && ` +
          `chmod 600 ${BASE} ${CD} && sha256sum ${BASE} >${BASE}.sha256`,
      );
    // libvirt may not read a file with the label of /srv.
    if (hasLayers && this.#lab.hasSelinux) await host.must(`chcon -t virt_image_t ${BASE}`);
    const volume = await makeVolume(host, { name, sizeBytes: VOLUME_BYTES });
    if (isSmall) {
      await host.must(
        `echo '${this.#smallXml(image, volume)}' >/tmp/${name}.xml && ` +
          `virsh 'define /tmp/${name}.xml; start ${name}'`,
      );
    } else if (cpu === undefined) {
      const nics = [{ mac: this.#mac, backend: { type: "bridge", bridge: "virbr0" } }];
      await host.must(
        `sojourn create ${name} --hypervisor qemu --memory 160MiB --disk root=${image} --disk data=${volume} ` +
          `--config '${JSON.stringify({ nics, agent: true })}'`,
      );
    } else {
      const options = [
        `--import --name ${name} --memory 256 --vcpus 1 --osinfo debian11 --cpu ${cpu} --noautoconsole`,
        // The guest's boot loader is not signed.
        "--boot uefi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no --tpm emulator",
        `--disk ${image},format=qcow2 --disk ${volume} --network network=default,mac=${this.#mac}`,
        "--graphics vnc",
        ...(hasLayers ? [`--disk ${CD},device=cdrom`] : []),
      ];
      await host.must(`virt-install ${options.join(" ")}`);
    }
    await this.untilItAnswers(host);
    if (this.#hasUefi) await this.shell(host, "firmware mark");
  }

  get #hasUefi(): boolean {
    return this.isOfLibvirt && !this.#kind.isSmall;
  }

  #smallXml(image: string, volume: string): string {
    return `<domain type="kvm">
      <name>${this.name}</name> <memory unit="MiB">160</memory> <cpu mode="${this.#kind.cpu}"/>
      <os><type machine="pc">hvm</type></os> <features><acpi/></features>
      <devices>
        <disk type="file"><driver type="qcow2"/><source file="${image}"/><target dev="vda"/></disk>
        <disk type="block"><driver type="raw"/><source dev="${volume}"/><target dev="vdb"/></disk>
        <interface type="network">
          <mac address="${this.#mac}"/><source network="default"/><model type="virtio"/><rom enabled="no"/>
        </interface>
        <channel type="unix"><target type="virtio" name="org.qemu.guest_agent.0"/></channel>
        <serial type="pty"/> <controller type="usb" model="none"/> <memballoon model="none"/>
      </devices>
    </domain>`;
  }

  /** Returns the host on which the guest's QEMU runs. Throws unless there is exactly one such process. */
  async place(): Promise<KvmHost> {
    const hosts = this.#lab.hosts.filter(({ isOn }) => isOn);
    const found = await Promise.all(hosts.map(async (host) => (await this.pids(host)).map(() => host)));
    const places = found.flat();
    if (places.length === 1) return places[0]!;
    throw new Error(`${this.name} runs on ${places.map(({ name }) => name).join(" and ") || "no host"}`);
  }

  /** The processes on the host that have the guest's network card. */
  async pids(host: KvmHost): Promise<string[]> {
    const output = await host.must(`pgrep -f '^[^ ]*qemu-system.*${this.#mac}' || [ $? = 1 ]`);
    return output.split("\n").filter((line) => line !== "");
  }

  /** Runs a script in the guest, over its network card. */
  shell(host: KvmHost, script: string): Promise<string> {
    return host.must(this.#inGuest(script));
  }

  /** Opens a TCP connection from the host to the guest. Returns a function that checks that it still carries data. */
  async connect(host: KvmHost): Promise<(when: string) => Promise<void>> {
    const file = `/run/connection-${randomUUID()}`;
    await host.must(`mkfifo ${file}; setsid nc ${this.#address} 23 <>${file} >${file}.answers 2>&1 & true`);
    return async (when) => {
      const word = randomUUID();
      const { code, output } = await host.run(
        `echo 'echo ${word}' 1<>${file}; timeout ${ANSWER_TIMEOUT_S} sh -c 'until grep ${word} ${file}.answers; do sleep 1; done'`,
      );
      this.#lab.expect(`${when}: ${this.name} answers on its old connection`, code === 0, output);
    };
  }

  /** Resolves when the guest answers, from another boot than `formerBootId`. */
  async untilItAnswers(host: KvmHost, formerBootId?: string): Promise<void> {
    const look = async (): Promise<boolean> => {
      const { code, output } = await host.run(this.#inGuest("cat /proc/sys/kernel/random/boot_id"));
      return code === 0 && output !== "" && output !== formerBootId;
    };
    await untilOnHost(`${this.name} answers on ${host.name}`, look, { timeoutMs: BOOT_TIMEOUT_MS });
  }

  /** Has the guest write a new word to its disk and flush it. Returns the word. */
  async writeNote(host: KvmHost): Promise<string> {
    const note = randomUUID();
    await this.shell(host, `echo ${note} >/data/note; sync`);
    return note;
  }

  async state(host: KvmHost): Promise<GuestState> {
    const script = "echo $(date +%s) $(cat /proc/sys/kernel/random/boot_id /last-end /data/note 2>/dev/null)";
    const output = await host.must(`date +%s; ${this.#inGuest(script)} && date +%s`);
    const [before = "", answer = "", after = ""] = output.split("\n");
    const [clock = "", bootId = "", lastEnd = "", note = ""] = answer.split(" ");
    const clockErrorS = Math.max(0, Number(before) - Number(clock), Number(clock) - Number(after));
    return { bootId, note, lastEnd, clockErrorS };
  }

  /**
   * Checks that the guest runs on this host alone, confined and under KVM, with `note` on its disk. Its memory, disks
   * and firmware must have what it last wrote.
   */
  async verify(host: KvmHost, { when, note }: { when: string; note: string }): Promise<GuestState> {
    const expect = (what: string, ok: boolean, detail: string): void =>
      this.#lab.expect(`${when}: ${this.name} ${what}`, ok, detail);
    const place = await this.place();
    if (place !== host) throw new Error(`${when}: ${this.name} runs on ${place.name}, not on ${host.name}`);
    await this.untilItAnswers(host);
    const state = await this.state(host);
    expect("has its last note", state.note === note, `"${state.note}", written: "${note}"`);
    const [pid] = await this.pids(host);
    const process = await host.must(`ls -l /proc/${pid}/fd | grep -o kvm-vcpu; stat -c %U /proc/${pid}/task`);
    expect("runs under KVM, not as root", /^kvm-vcpu\n(?!root$)/.test(process), process);
    const { verified, status } = await this.#askWorkload(host);
    expect("finds what it wrote", /"errors":0\b/.test(verified), verified);
    expect("writes", /"blocksWritten":[1-9]/.test(status), status);
    if (this.#kind.hasLayers && this.#lab.hosts[0].isOn) {
      const { code, output } = await this.#lab.hosts[0].run(`sha256sum -c ${BASE}.sha256`);
      expect("has left its base image unchanged", code === 0, output);
    }
    if (this.#hasUefi) {
      const marks = await this.shell(host, "firmware");
      expect("has its UEFI variables and its TPM", marks === "uefi\ntpm", `found: ${marks}`);
    }
    if (this.isOfLibvirt) {
      const label = await this.label(host);
      const isDue = (await host.run("grep -q '^security_driver' /etc/libvirt/qemu.conf")).code !== 0;
      const { code, output: mode } = await host.run("cat /sys/fs/selinux/enforce");
      if (code === 0)
        expect(
          "is confined by SELinux",
          mode === "1" && /:svirt_t:s0:c\d+,c\d+/.test(label),
          `${label}, enforce=${mode}`,
        );
      else if (isDue) expect("is confined by AppArmor", /^libvirt-\S+ \(enforce\)$/.test(label), label);
    }
    return state;
  }

  /** The AppArmor profile or the SELinux label of the guest's QEMU. */
  async label(host: KvmHost): Promise<string> {
    const [pid] = await this.pids(host);
    return host.must(`tr -d '\\0' </proc/${pid}/attr/current`);
  }

  /** Has the workload compare its memory and disks with what it wrote. It speaks on the serial console. */
  async #askWorkload(host: KvmHost): Promise<{ verified: string; status: string }> {
    const open = this.isOfLibvirt
      ? `exec 3<>"$(virsh ttyconsole ${this.name})" 4>&3; stty raw -echo <&3`
      : `coproc nc -U /var/lib/sojourn/run/*/serial; exec 3<&"\${COPROC[0]}" 4>&"\${COPROC[1]}"; trap "kill $!" EXIT`;
    const output = await host.must(
      `${open}; printf '\\nverify\\nstatus\\n' >&4; timeout --foreground ${ANSWER_TIMEOUT_S} sed -u '/"status"/q' <&3`,
    );
    const lineOf = (type: string): string =>
      output.split("\n").find((line) => line.includes(`"type":"${type}"`)) ?? `no answer: ${output}`;
    return { verified: lineOf("verified"), status: lineOf("status") };
  }

  #inGuest(script: string): string {
    const address = this.#address;
    // Each host has a NAT network of its own. The host's ARP request tells the guest the gateway's new address.
    return `ip neigh flush to ${address}; echo '${script}; exit' | nc -w ${ANSWER_TIMEOUT_S} ${address} 23`;
  }
}
