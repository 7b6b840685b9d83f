/**
 * A host whose libvirt gives the answers that a real one gave for a domain that `virt-install` had made (testnet/hosts/libvirt).
 * Each answer is a file in recorded/, named after the `virsh` command that printed it. Left out are the lists of CPU models.
 * The answer `asked` lists the calls that libvirt has got, as such commands.
 */

import {
  appendFileSync,
  cpSync,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { basename, dirname, join } from "node:path";
import { readDomain } from "../../../../node/hypervisors/libvirt/domain-xml.ts";
import { EarlierStays } from "../../../../node/hypervisors/libvirt/earlier-stays.ts";
import { Elsewhere } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { FirmwareStates } from "../../../../node/hypervisors/libvirt/firmware-state.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { ERROR_NUMBER, LibvirtError } from "../../../../node/hypervisors/libvirt/libvirt-error.ts";
import { readDomainRef } from "../../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../../node/hypervisors/libvirt/xdr.ts";
import { domainRef, hyper, StandInLibvirt } from "./stand-in-libvirt.ts";

/** libvirt's numbers for the words of `virsh domstate --reason`. */
const STATES: Record<string, [state: number, reason: number]> = {
  "running (booted)": [1, 1],
  "running (migrated)": [1, 2],
  "running (unpaused)": [1, 5],
  "paused (user)": [3, 1],
  "shut off (unknown)": [5, 0],
  "shut off (shutdown)": [5, 1],
  "shut off (crashed)": [5, 3],
  "shut off (migrated)": [5, 4],
  "shut off (saved)": [5, 5],
  "crashed (panicked)": [6, 1],
};
const INTERNAL_ERROR = 1;
const NO_NETWORK = 43;
const NO_VOLUME = 50;

export const VERSIONS = ["9.0", "11.3"] as const;

export class RecordedHost {
  /** The folder with the host's files. */
  readonly root: string;
  readonly socketFolder: string;
  readonly server: StandInLibvirt;
  readonly libvirt: Libvirt;
  readonly states: FirmwareStates;
  readonly stays: EarlierStays;
  readonly elsewhere: Elsewhere;
  readonly imageFolder: string;
  readonly #answers: string;
  readonly #failures = new Map<string, LibvirtError>();
  #qemu: { uuid: string; answers: Readonly<Record<string, object>> } | undefined;

  /** `imageFolder` takes the place of the recorded one. */
  constructor(root: string, version: string, imageFolder: string) {
    this.root = root;
    this.imageFolder = imageFolder;
    this.#answers = join(root, "answers");
    cpSync(join(import.meta.dirname, "recorded", version), this.#answers, { recursive: true });
    for (const name of readdirSync(this.#answers))
      this.change(name, (text) => text.replaceAll("/var/lib/libvirt/images", imageFolder));
    this.put("answers/asked", "");
    this.socketFolder = join(root, "run/libvirt");
    this.server = new StandInLibvirt(this.socketFolder);
    Object.assign(this.server.handlers, this.#hostHandlers(version), this.#domainHandlers());
    this.libvirt = new Libvirt(this.socketFolder);
    this.states = new FirmwareStates(join(root, "data"), root);
    this.stays = new EarlierStays(join(root, "data"));
    this.elsewhere = new Elsewhere(join(root, "data"));
  }

  /** Creates the files that the recorded domain has as its disks and its CD. `imageFolder` is a folder of this machine. */
  makeImages(): void {
    const { disks, media } = readDomain(this.answer("dumpxml--inactive"));
    mkdirSync(this.imageFolder, { recursive: true });
    for (const { path } of disks) writeFileSync(path, Buffer.alloc(4096));
    for (const { path } of media) writeFileSync(path, cd("tools"));
  }

  answer(name: string): string {
    return readFileSync(join(this.#answers, name), "utf8");
  }

  change(name: string, how: (text: string) => string): void {
    writeFileSync(join(this.#answers, name), how(this.answer(name)));
  }

  /** Gives the domain a QEMU 10.0 that has these answers to its commands. */
  giveQemu(uuid: string, answers: Readonly<Record<string, object>> = {}): void {
    const version = { return: { qemu: { major: 10, minor: 0, micro: 2 }, package: "" } };
    this.#qemu = { uuid, answers: { "query-version": version, "query-jobs": { return: [] }, ...answers } };
  }

  /** Lets libvirt refuse a command from now on. */
  fail(name: string, text: string, number: number = INTERNAL_ERROR): void {
    this.#failures.set(name, new LibvirtError(text, number));
  }

  /** Lets libvirt close the connection at this command from now on, as it does when it is killed. */
  disconnectAt(name: string): void {
    this.#failures.set(name, new LibvirtError("killed"));
  }

  /** Undoes `fail` and `disconnectAt`. */
  recover(name: string): void {
    this.#failures.delete(name);
  }

  /** Writes a file of the host, and returns its path on this machine. */
  put(path: string, bytes: string | Uint8Array): string {
    const file = join(this.root, path);
    mkdirSync(dirname(file), { recursive: true });
    writeFileSync(file, bytes);
    return file;
  }

  read(path: string): string {
    return readFileSync(join(this.root, path), "utf8");
  }

  remove(path: string): void {
    rmSync(join(this.root, path), { recursive: true });
  }

  /** Notes the command, and returns its answer; "" if there is none. `name`: the answer's file. */
  #ask(command: string, name = command.split(" ")[0]!): string {
    if (!existsSync(this.#answers)) throw new LibvirtError("the test has ended");
    appendFileSync(join(this.#answers, "asked"), `${command}\n`);
    const failure = this.#failures.get(name);
    if (failure !== undefined) throw failure;
    return existsSync(join(this.#answers, name)) ? this.answer(name) : "";
  }

  #do(command: string): Buffer[] {
    this.#ask(command);
    return [];
  }

  /** Keeps the XML that the command was given as the answer `COMMAND.given`. */
  #give(command: string, xml: string): Buffer[] {
    this.put(`answers/${command}.given`, xml);
    return this.#do(command);
  }

  #list(command: string, item: (line: string) => Buffer): Buffer[] {
    const lines = this.#ask(command).match(/^.+$/gm) ?? [];
    return [xdr.int(lines.length), ...lines.map(item), xdr.int(lines.length)];
  }

  #says(command: string, pattern: RegExp): Buffer[] {
    return [xdr.int(Number(pattern.test(this.#ask(command))))];
  }

  /** The pool "default" has the files in `imageFolder`. A volume's key is its path. */
  #volume(path: string): Buffer[] {
    this.#ask("vol-info");
    if (dirname(path) !== this.imageFolder || !existsSync(path))
      throw new LibvirtError("no volume", NO_VOLUME);
    return ["default", basename(path), path].map(xdr.string);
  }

  #hostHandlers(version: string): StandInLibvirt["handlers"] {
    const versionNumber = (text: string): Buffer => {
      const [major = 0, minor = 0, micro = 0] = text.split(".").map(Number);
      return hyper(major * 1e6 + minor * 1000 + micro);
    };
    return {
      CONNECT_GET_LIB_VERSION: () => [...this.#do("version"), versionNumber(version)],
      CONNECT_GET_VERSION: () => [versionNumber(this.#ask("qemu-version") || "10.0.2")],
      CONNECT_GET_CAPABILITIES: () => [xdr.string(this.#ask("capabilities"))],
      CONNECT_GET_DOMAIN_CAPABILITIES: (values) => {
        const [emulator, , machine] = [
          values.optionalString(),
          values.optionalString(),
          values.optionalString(),
        ];
        this.put("answers/domcapabilities.given", emulator ?? "");
        const failure = machine === undefined ? undefined : this.#failures.get("domcapabilities --machine");
        if (failure !== undefined) throw failure;
        return [xdr.string(this.#ask("domcapabilities"))];
      },
      CONNECT_COMPARE_HYPERVISOR_CPU: (values) => {
        for (let skipped = 0; skipped < 4; skipped++) values.optionalString();
        this.put("answers/hypervisor-cpu-compare.given", values.string());
        return [xdr.int(this.#ask("hypervisor-cpu-compare") === "incompatible" ? 0 : 2)];
      },
      CONNECT_BASELINE_HYPERVISOR_CPU: () => [xdr.string(this.#ask("hypervisor-cpu-baseline"))],
      CONNECT_LIST_ALL_DOMAINS: () =>
        this.#list("list", (line) => domainRef({ uuid: line.slice(0, 36), name: line.slice(37), id: -1 })),
      NETWORK_LOOKUP_BY_NAME: (values) => {
        const [, name, uuid] = /^Name:\s+(.*)\nUUID:\s+(.*)/.exec(this.#ask("net-info")) ?? [];
        if (name !== values.string()) throw new LibvirtError("Network not found", NO_NETWORK);
        return [xdr.string(name), xdr.uuid(uuid!)];
      },
      NETWORK_IS_ACTIVE: () => this.#says("net-info", /^Active:\s+yes/m),
      NETWORK_GET_XML_DESC: () => [xdr.string(this.#ask("net-dumpxml") || "<network/>")],
      NWFILTER_LOOKUP_BY_NAME: () => this.#do("nwfilter-dumpxml"),
      SECRET_LOOKUP_BY_UUID: () => this.#do("secret-dumpxml"),
      CONNECT_LIST_ALL_STORAGE_POOLS: () =>
        this.#list("pool-list", (uuid) => Buffer.concat([xdr.string("default"), xdr.uuid(uuid)])),
      STORAGE_POOL_GET_XML_DESC: () => [xdr.string(this.#ask("pool-dumpxml"))],
      STORAGE_POOL_LOOKUP_BY_NAME: (values) => [
        xdr.string(values.string()),
        xdr.uuid(this.#ask("pool-list").trim()),
      ],
      STORAGE_VOL_LOOKUP_BY_NAME: (values) =>
        this.#volume(join(this.imageFolder, [values.string(), values.uuid(), values.string()][2]!)),
      STORAGE_VOL_LOOKUP_BY_PATH: (values) => this.#volume(values.string()),
      STORAGE_VOL_GET_INFO: () => [xdr.int(0), hyper(0), hyper(0)],
      STORAGE_VOL_GET_PATH: (values) => [xdr.string([values.string(), values.string(), values.string()][2]!)],
      STORAGE_POOL_REFRESH: (values) => this.#do(`pool-refresh ${[values.string(), values.uuid()][1]}`),
    };
  }

  #domainHandlers(): StandInLibvirt["handlers"] {
    const uuidIn = (values: xdr.XdrReader): string => readDomainRef(values).uuid;
    const names = (command: string, uuid: string): Buffer[] =>
      this.#list(command, (name) =>
        Buffer.concat([xdr.string(name), domainRef({ name: "web", uuid, id: -1 })]),
      );
    return {
      DOMAIN_LOOKUP_BY_UUID: (values) => {
        const [name, id] = [this.#ask("domname").trimEnd() || "web", Number(this.#ask("domid") || -1)];
        return [domainRef({ name, uuid: values.uuid(), id })];
      },
      DOMAIN_GET_XML_DESC: (values) => {
        const [uuid, flags] = [uuidIn(values), values.int()];
        const option = flags & 2 ? "--inactive" : flags & 8 ? "--migratable" : "";
        // Unless a test gives the present machine, that is the same as the definition.
        const xml = this.#ask(`dumpxml ${uuid} ${option}`, `dumpxml${option}`);
        return [xdr.string(xml || this.answer("dumpxml--inactive"))];
      },
      DOMAIN_GET_STATE: () => STATES[this.#ask("domstate") || "running (booted)"]!.map(xdr.int),
      DOMAIN_IS_PERSISTENT: () => this.#says("dominfo", /^Persistent:\s+yes/m),
      DOMAIN_GET_AUTOSTART: () => this.#says("dominfo", /^Autostart:\s+enable/m),
      DOMAIN_HAS_MANAGED_SAVE_IMAGE: () => this.#says("dominfo", /^Managed save:\s+yes/m),
      DOMAIN_SET_AUTOSTART: (values) =>
        this.#do(`autostart ${uuidIn(values)}${values.boolean() ? "" : " --disable"}`),
      DOMAIN_DEFINE_XML: (values) => {
        const xml = values.string();
        if (!/<name>[^<]*\n/.test(xml)) return this.#give("define", xml);
        this.#give("validate", xml);
        throw new LibvirtError("invalid char in name", ERROR_NUMBER.xmlDetail);
      },
      DOMAIN_CREATE_XML: (values) => this.#give("create", values.string()),
      DOMAIN_UNDEFINE_FLAGS: (values) => {
        const [uuid, flags] = [uuidIn(values), values.int()];
        return this.#do(
          `undefine ${uuid}${flags & 8 ? " --keep-nvram" : ""}${flags & 64 ? " --keep-tpm" : ""}`,
        );
      },
      DOMAIN_CREATE_WITH_FLAGS: (values) => this.#do(`start ${uuidIn(values)}`),
      DOMAIN_RESUME: (values) => this.#do(`resume ${uuidIn(values)}`),
      DOMAIN_SHUTDOWN: (values) => this.#do(`shutdown ${uuidIn(values)}`),
      DOMAIN_DESTROY: (values) => this.#do(`destroy ${uuidIn(values)}`),
      DOMAIN_LIST_ALL_CHECKPOINTS: (values) => names("checkpoint-list", uuidIn(values)),
      DOMAIN_LIST_ALL_SNAPSHOTS: (values) => names("snapshot-list", uuidIn(values)),
      DOMAIN_SNAPSHOT_CURRENT: (values) => {
        const name = this.#ask("snapshot-current");
        if (name === "") throw new LibvirtError("no current snapshot", ERROR_NUMBER.noSnapshot);
        return [xdr.string(name), domainRef(readDomainRef(values))];
      },
      DOMAIN_SNAPSHOT_GET_XML_DESC: () => [xdr.string(this.#ask("snapshot-dumpxml"))],
      DOMAIN_SNAPSHOT_CREATE_XML: (values) =>
        this.#give("snapshot-create", [uuidIn(values), values.string()][1]!),
      DOMAIN_MONITOR_COMMAND: (values) => {
        if (uuidIn(values) !== this.#qemu?.uuid)
          throw new LibvirtError("Domain nicht gefunden", ERROR_NUMBER.noDomain);
        const { execute } = JSON.parse(values.string());
        this.#ask(`qemu-monitor-command ${execute}`);
        return [
          xdr.string(
            JSON.stringify({ ...(this.#qemu.answers[execute] ?? { return: {} }), id: "libvirt-14" }),
          ),
        ];
      },
    };
  }
}

/** The image of a CD. */
export function cd(label: string): Buffer {
  const image = Buffer.alloc(64 << 10);
  image.write(`\x01CD001${label}`, 0x8000);
  return image;
}
