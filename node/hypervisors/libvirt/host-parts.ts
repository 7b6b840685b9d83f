/**
 * Some parts of a VM's XML belong to its host: security labels, the emulator, the paths of sockets and logs, where a screen
 * listens, and real-time priorities. No other host chooses them for this one. An arriving VM gets the ones that it had here when it left
 * (earlier-stays.ts), and otherwise libvirt's defaults.
 */

import { existsSync, realpathSync } from "node:fs";
import { join } from "node:path";
import { offlineKindOf, PORTABLE_AUDIO } from "./device-rules.ts";
import { DOMAIN } from "./domain-rules.ts";
import { readDomain } from "./domain-xml.ts";
import { hasPortLogs, LOG_FOLDER, withPortLogs } from "./port-logs.ts";
import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  replaced,
  textAt,
  treeOf,
  writeXml,
  type XmlTree,
} from "./xml.ts";
import { withHostParts } from "./xml-rules.ts";

/** The paths at which packages and `make install` put QEMU's system emulators. */
const INSTALLED_QEMU = /^\/usr\/(?:local\/)?(?:bin|libexec)\/qemu-(?:kvm|system-\w+)$/;
const LOOPBACK = /^(?:|127\..*|::1|localhost)$/;

/** `own`: the VM's definition when it left this host, if it has been here. `root` is `/` except in tests. */
export type ThisHost = { own?: XmlTree | undefined; root?: string | undefined };

/**
 * Checks a machine's XML as `readDomain` does, and returns it with this host's host-specific settings in place of the
 * other host's.
 */
export function forThisHost(xml: string, { own, root }: ThisHost): string {
  const { element } = readDomain(xml);
  const [arriving, before] = own === undefined ? [element] : withFittingTuning(element, own);
  const domain = withHostParts(arriving, DOMAIN, before && { tree: before, rule: DOMAIN });
  const emulator = emulatorHere(element, { own, root });
  // libvirt puts in its default for a missing <emulator>.
  const chosen = emulator === undefined ? [] : treeOf("emulator", {}, emulator);
  return writeXml(changedAt(withPortLogs(domain), ["devices", "emulator"], () => chosen));
}

/**
 * Prepares both trees for restoring this host's tuning. Drops the old `<cputune>` if the number of vCPUs or I/O threads
 * has changed, because it may refer to threads that no longer exist.
 */
function withFittingTuning(arriving: XmlTree, own: XmlTree): [XmlTree, XmlTree] {
  const hasSameThreads = ["vcpu", "iothreads"].every((name) => textAt(arriving, name) === textAt(own, name));
  const tuned = withDropped(arriving, own, "blkiotune");
  if (!hasSameThreads) return [tuned, changedAt(own, ["cputune"], () => [])];
  return [withDropped(tuned, own, "cputune"), own];
}

/** Restores an element that held only this host's settings, and that the other host's libvirt therefore dropped. */
function withDropped(arriving: XmlTree, own: XmlTree, name: string): XmlTree {
  const isDropped = elementsAt(arriving, name).length < elementsAt(own, name).length;
  return isDropped
    ? treeOf(arriving.name, arriving.attributes, [...arriving.children, treeOf(name)])
    : arriving;
}

/** Returns the program that runs the VM on this host; undefined for libvirt's default. */
export function emulatorHere(domain: XmlTree, { own, root = "/" }: ThisHost): string | undefined {
  const emulatorOf = (machine: XmlTree): string => textAt(machine, "devices", "emulator");
  const archOf = (machine: XmlTree): string => attributeAt(machine, "arch", "os", "type");
  const exists = (path: string): boolean => path !== "" && existsSync(join(root, path));
  // Keep a symlink, wrapper or custom build that the VM used here before. Otherwise prefer its current emulator.
  const before = own !== undefined && archOf(own) === archOf(domain) ? emulatorOf(own) : "";
  if (exists(before) && !INSTALLED_QEMU.test(before)) return before;
  const named = emulatorOf(domain);
  return INSTALLED_QEMU.test(named) && exists(named) ? named : undefined;
}

/**
 * Prepares the XML of a VM or snapshot for another host. Sojourn's first three releases pass it to libvirt unchanged.
 * They refuse a symlink such as /usr/bin/kvm, and a label chosen by libvirt fails on a host without AppArmor.
 */
export function forOtherHosts(xml: string, root = "/"): string {
  const top = parseXml(xml);
  const machines = [top, ...elementsAt(top, "domain"), ...elementsAt(top, "inactiveDomain")];
  const labels = machines.flatMap((machine) => elementsAt(machine, "seclabel")).filter(isDefaultLabel);
  const emulators = machines.flatMap((machine) => elementsAt(machine, "devices", "emulator"));
  return replaced(xml, [
    ...labels.map((element) => ({ element, by: "" })),
    ...emulators.map((element) => {
      const emulator = treeOf("emulator", {}, installedPathOf(element.text, root));
      return { element, by: writeXml(emulator).trimEnd() };
    }),
  ]);
}

/** Returns the installed emulator that a link leads to; otherwise the path itself. */
function installedPathOf(emulator: string, root: string): string {
  if (INSTALLED_QEMU.test(emulator) || !existsSync(join(root, emulator))) return emulator;
  const real = join("/", realpathSync(join(root, emulator)).slice(realpathSync(root).length));
  return INSTALLED_QEMU.test(real) ? real : emulator;
}

function isDefaultLabel(label: XmlTree): boolean {
  return label.attributes.type === "dynamic" && elementsAt(label, "baselabel").length === 0;
}

/** User settings that are not carried over when a VM first moves to a host. */
const LEFT_BEHIND: readonly { isSet(domain: XmlTree): boolean; text: string }[] = [
  {
    isSet: (domain) =>
      !elementsAt(domain, "seclabel").every(isDefaultLabel) ||
      elementsAt(domain, "devices", "disk", "source", "seclabel").some((it) => !it.attributes.labelskip),
    text: "QEMU gets libvirt's default user and security labels there, not those in its <seclabel>",
  },
  {
    isSet: (domain) => elementsAt(domain, "devices", "graphics").some(hasChosenAddress),
    text: "its screen listens on libvirt's default address there (usually loopback), and on a free port",
  },
  {
    isSet: (domain) =>
      elementsAt(domain, "cputune").some(({ children }) =>
        children.some(({ name }) => /sched$|tune$/.test(name)),
      ),
    text: "its threads get the default scheduler there, and no reserved cache or memory bandwidth",
  },
  {
    isSet: (domain) => !["", "/machine"].includes(textAt(domain, "resource", "partition")),
    text: "it runs in libvirt's default control group there, not in its <partition>",
  },
  {
    isSet: (domain) => elementsAt(domain, "devices", "interface", "portForward").length > 0,
    text: "no ports are forwarded to it there",
  },
  {
    isSet: (domain) =>
      elementsAt(domain, "devices", "audio").some(
        ({ attributes }) => !PORTABLE_AUDIO.includes(attributes.type ?? ""),
      ),
    text: "its sound is off there",
  },
  {
    isSet: (domain) =>
      elementsAt(domain, "devices", "serial").some(({ attributes }) => attributes.type === "unix"),
    text: "its serial port is a terminal there (`virsh console`), not a socket",
  },
  {
    isSet: (domain) => elementsAt(domain, "blkiotune", "device").length > 0,
    text: "the limits for single disks of the host in its <blkiotune> do not apply there",
  },
  { isSet: hasPortLogs, text: `its serial ports write their logs to new files in ${LOG_FOLDER} there` },
];

function hasChosenAddress(screen: XmlTree): boolean {
  if (offlineKindOf(screen) !== undefined) return false;
  const isElsewhere = ({ attributes: { address = "", network } }: XmlTree): boolean =>
    network !== undefined || !LOOPBACK.test(address);
  return screen.attributes.autoport === "no" || elementsAt(screen, "listen").some(isElsewhere);
}

/** Describes which of the VM's settings this host will replace. The user at the source sees these texts. */
export function changesHere(domain: XmlTree, host: ThisHost): string[] {
  const changes = host.own === undefined ? LEFT_BEHIND.filter(({ isSet }) => isSet(domain)) : [];
  const named = textAt(domain, "devices", "emulator");
  const emulator = `libvirt's default emulator runs it there, not ${named}`;
  return [
    ...(named !== "" && emulatorHere(domain, host) === undefined ? [emulator] : []),
    ...changes.map(({ text }) => `${text}; \`virsh edit\` on that host changes it, and the host keeps that`),
  ];
}
