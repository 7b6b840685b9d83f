/** The allow-list for the devices in a VM's XML. domain-rules.ts says how to extend it. */

import { isDrive } from "./drives.ts";
import { attributeAt, elementsAt, type XmlTree } from "./xml.ts";
import {
  ANY_TEXT,
  CPU_SET,
  each,
  element,
  elements,
  HOSTS,
  HOSTS_ELEMENT,
  NAME,
  oneOf,
  type Rule,
  refused,
  WORD,
} from "./xml-rules.ts";

const WORD_TEXT: Rule = { text: WORD };
const SIZE = element("unit", WORD_TEXT);
/** The attributes that the `<driver>` of any virtio device may have. */
const VIRTIO = "iommu ats packed page_per_vq";
const BOOT = element("order", { attributes: { loadparm: NAME } });
const IOTHREADS: Rule = { children: { iothread: elements("id", { children: { queue: elements("id") } }) } };

/** The children that every device may have: its name in QEMU, and its place on the guest's buses. */
const PLACE = {
  alias: element("name"),
  acpi: element("index", { attributes: { nodeset: CPU_SET } }),
  address: element(
    "type domain bus slot function multifunction controller target unit port reg cssid ssid devno iobase irq base",
    { children: { zpci: element("uid fid") } },
  ),
};

function device(words: string, more: Rule = {}): Rule {
  return elements(words, { ...more, children: { ...PLACE, ...more.children } });
}

/** Makes a `Rule.takesFrom` that matches an arriving device with the one that the VM had on this host. */
function havingSame(keyOf: (device: XmlTree) => unknown[]): (one: XmlTree, other: XmlTree) => boolean {
  return (one, other) => JSON.stringify(keyOf(one)) === JSON.stringify(keyOf(other));
}

const IO_LIMITS = ["total", "read", "write"].flatMap((way) =>
  ["bytes", "iops"].flatMap((unit) => ["", "_max", "_max_length"].map((end) => `${way}_${unit}_sec${end}`)),
);

const PRINTABLE_TEXT: Rule = { text: /^[ -~]*$/ };
const STATISTICS: Rule = {
  children: {
    statistic: elements("interval"),
    "latency-histogram": elements("type", { children: { bin: elements("start") } }),
  },
};

/** disks.ts and drives.ts check the kind and the format. A disk gets a path of this host, and a CD needs a fingerprint. */
const DISK: Rule = device("type model snapshot", {
  attributes: { device: oneOf("disk cdrom floppy") },
  children: {
    source: element("startupPolicy", {
      // volumes.ts removes or replaces `pool` and `volume`.
      attributes: { ...each("file dev pool volume", ANY_TEXT), index: HOSTS },
      children: { seclabel: HOSTS_ELEMENT },
    }),
    driver: element(
      `type cache error_policy rerror_policy io ioeventfd event_idx copy_on_read discard discard_no_unref
       detect_zeroes iothread queues queue_size ${VIRTIO}`,
      {
        attributes: { name: oneOf("qemu") },
        children: {
          metadata_cache: { children: { max_size: SIZE } },
          iothreads: IOTHREADS,
          statistics: STATISTICS,
        },
      },
    ),
    target: element("dev bus tray removable rotation_rate dpofua"),
    backingStore: ({ children }) => (children.length === 0 ? {} : HOSTS_ELEMENT),
    ...each("readonly shareable", {}),
    ...each("serial vendor product", PRINTABLE_TEXT),
    wwn: WORD_TEXT,
    boot: BOOT,
    geometry: element("cyls heads secs trans"),
    blockio: element("logical_block_size physical_block_size discard_granularity"),
    iotune: {
      children: {
        ...each(IO_LIMITS.join(" "), WORD_TEXT),
        size_iops_sec: WORD_TEXT,
        group_name: { text: NAME },
      },
    },
  },
  takesFrom: havingSame((disk) => [
    attributeAt(disk, "dev", "target"),
    isDrive(disk) && attributeAt(disk, "file", "source"),
  ]),
});

const CONTROLLER: Rule = device("type index model ports vectors", {
  children: {
    master: element("startport"),
    model: element("name"),
    target: element("chassisNr chassis port busNr index hotplug memReserve", {
      children: { node: WORD_TEXT },
    }),
    serial: PRINTABLE_TEXT,
    pcihole64: SIZE,
    driver: element(`queues cmd_per_lun max_sectors ioeventfd iothread ${VIRTIO}`, {
      children: { iothreads: IOTHREADS },
    }),
  },
});

/** The rule for `<source>`, by interface type. It keeps only the name that `migration.networksAllowed` checks. */
const NETWORKS = new Map<string, Rule>([
  ["network", { attributes: { network: NAME, portgroup: NAME, ...each("bridge portid", HOSTS) } }],
  [
    "bridge",
    element("macTableManager", { attributes: { bridge: NAME, ...each("network portgroup portid", HOSTS) } }),
  ],
  // macvtap. The mode "passthrough" would take the interface from its host.
  ["direct", { attributes: { dev: NAME, mode: oneOf("bridge vepa private") } }],
  // The interface of the host from which passt takes its addresses.
  ["user", HOSTS_ELEMENT],
]);

const CARD_PARTS: Rule["children"] = {
  mac: element("address type check", { attributes: { currentAddress: HOSTS } }),
  model: element("type"),
  // host-check.ts refuses the name of an interface that this host has.
  target: { attributes: { dev: NAME, managed: oneOf("yes") } },
  guest: { attributes: each("dev actual", NAME) },
  link: element("state"),
  mtu: element("size"),
  port: element("isolated"),
  boot: BOOT,
  rom: element("enabled bar", { attributes: { file: /^$/ } }),
  backend: element("hostname fqdn", { attributes: { type: oneOf("default passt") } }),
  portForward: HOSTS_ELEMENT,
  ip: elements("address family prefix peer"),
  route: elements("family address netmask prefix gateway metric"),
  teaming: element("type persistent"),
  tune: { children: { sndbuf: WORD_TEXT } },
  coalesce: { children: { rx: { children: { frames: element("max") } } } },
  vlan: element("trunk", { children: { tag: elements("id nativeMode") } }),
  bandwidth: {
    attributes: { classID: HOSTS },
    children: each("inbound outbound", element("average peak floor burst")),
  },
  filterref: { attributes: { filter: NAME }, children: { parameter: elements("name value") } },
  virtualport: element("type", {
    children: {
      parameters: element("managerid typeid typeidversion instanceid interfaceid", {
        attributes: { profileid: NAME },
      }),
    },
  }),
  driver: element(
    `name queues rx_queue_size tx_queue_size txmode ioeventfd event_idx rss rss_hash_report ${VIRTIO}`,
    { children: each("host guest", element("csum gso tso4 tso6 ecn ufo mrg_rxbuf")) },
  ),
};

function cardRule(card: XmlTree): Rule {
  const { type = "" } = card.attributes;
  if (type === "direct" && attributeAt(card, "mode", "source") === "passthrough")
    return refused("the network card uses an interface of this host exclusively", "use `mode='bridge'`");
  const source = NETWORKS.get(type);
  if (source === undefined)
    return refused("another host may not have this network", "use a bridge or a network of libvirt");
  return device("type trustGuestRxFilters", {
    children: { ...CARD_PARTS, source },
    takesFrom: havingSame((it) => [
      it.attributes.type,
      attributeAt(it, "address", "mac"),
      attributeAt(it, "type", "backend"),
    ]),
  });
}

/** The rule for `<source>`, the host side of a serial port, console or channel, by the port's type. */
const PORT_ENDS = new Map<string, Rule>([
  ["pty", HOSTS_ELEMENT],
  ["unix", HOSTS_ELEMENT],
  // port-logs.ts chooses the path of this file, and that of a `<log>`.
  ["file", element("append", { attributes: { path: HOSTS }, children: { seclabel: HOSTS_ELEMENT } })],
  ["null", {}],
  ["spicevmc", {}],
  ["spiceport", element("channel")],
  ["qemu-vdagent", { children: { clipboard: element("copypaste"), mouse: element("mode") } }],
]);

function portRule(port: XmlTree): Rule {
  const { type = "" } = port.attributes;
  const source = PORT_ENDS.get(type);
  if (source === undefined)
    return refused(
      "this element uses a pipe, a device or a connection of this host",
      "use `<serial type='pty'>` instead",
    );
  const isSocket = type === "unix";
  // libvirt picks a socket path only for virtio channels. Other ports get a pty, which looks the same to the guest.
  const isChannel = port.name === "channel" && attributeAt(port, "type", "target") === "virtio";
  return device("", {
    attributes: { type: isSocket ? HOSTS : WORD, tty: HOSTS },
    ...(isSocket && { defaults: { type: isChannel ? "unix" : "pty" } }),
    children: {
      source,
      // libvirt makes a socket's path from this name.
      target: element("type port address state", {
        attributes: { name: NAME },
        children: { model: element("name") },
      }),
      protocol: { attributes: { type: oneOf("raw") } },
      log: element("append", { attributes: { file: HOSTS } }),
    },
    takesFrom: havingSame((it) => [
      ["pty", "unix"].includes(it.attributes.type ?? "") || it.attributes.type,
      it.name === "channel" && it.attributes.type,
      ...["type", "port", "name"].map((key) => attributeAt(it, key, "target")),
    ]),
  });
}

/** Returns `none` or `socket` if the screen listens on no address of its host. */
export function offlineKindOf(screen: XmlTree): string | undefined {
  const kinds = elementsAt(screen, "listen").map(({ attributes }) => attributes.type);
  return kinds.find((kind) => kind === "none" || kind === "socket");
}

/** Returns the rule for a screen. Without an address, it listens where qemu.conf says: loopback by default. */
function screenRule(screen: XmlTree): Rule {
  const { type = "", websocket, listen } = screen.attributes;
  const hasPort = ["vnc", "spice", "rdp"].includes(type) && offlineKindOf(screen) === undefined;
  const defaults = {
    autoport: "yes",
    // libvirt chooses a free port for -1.
    ...(websocket !== undefined && { websocket: "-1" }),
    // Keep a loopback address, whatever qemu.conf says: such a screen may have no password.
    ...((listen === "127.0.0.1" || listen === "::1") && { listen }),
  };
  return elements(
    "sharePolicy powerControl keymap passwdValidTo connected defaultMode p2p replaceUser multiUser",
    {
      attributes: {
        type: oneOf("vnc spice rdp dbus egl-headless"),
        ...each("passwd username", ANY_TEXT),
        ...each("listen port tlsPort websocket autoport socket address", HOSTS),
      },
      ...(hasPort && { defaults }),
      children: {
        listen: (listen) =>
          ["none", "socket"].includes(listen.attributes.type ?? "")
            ? element("type", { attributes: { socket: HOSTS } })
            : HOSTS_ELEMENT,
        channel: elements("name mode"),
        ...each("image jpeg zlib playback", element("compression")),
        ...each("streaming mouse", element("mode")),
        ...each("gl filetransfer", element("enable")),
        clipboard: element("copypaste"),
        audio: element("id"),
      },
      // Restore a screen's former listen address only if the screen has not lost its password since.
      takesFrom: (arriving, own) =>
        arriving.attributes.type === own.attributes.type &&
        offlineKindOf(arriving) === offlineKindOf(own) &&
        (Boolean(arriving.attributes.passwd) || !own.attributes.passwd),
    },
  );
}

/** The types of `<audio>` that use no sound system, device or file of the host. */
export const PORTABLE_AUDIO = ["none", "spice", "dbus"];

function audioRule({ attributes: { type = "" } }: XmlTree): Rule {
  const takesFrom = havingSame((audio) => [audio.attributes.id]);
  const stream = element("mixingEngine fixedSettings voices bufferLength", {
    children: { settings: element("frequency channels format") },
  });
  if (PORTABLE_AUDIO.includes(type))
    return elements("id type timerPeriod", { children: each("input output", stream), takesFrom });
  return elements("id timerPeriod", {
    attributes: each("type tryMMap exclusive dspPolicy runtimeDir serverName driver path", HOSTS),
    defaults: { type: "none" },
    children: each("input output", HOSTS_ELEMENT),
    takesFrom,
  });
}

const VIDEO: Rule = device("", {
  children: {
    // `name='vhostuser'` would start a helper program on the host's graphics card.
    driver: element(`vgaconf ${VIRTIO}`, { attributes: { name: oneOf("qemu") } }),
    model: element("type ram vram vram64 vgamem heads primary blob edid", {
      attributes: { device: oneOf("virtio-vga virtio-gpu virtio-vga-gl virtio-gpu-gl") },
      children: { acceleration: element("accel3d accel2d"), resolution: element("x y") },
    }),
  },
});

const TPM: Rule = device("model", {
  children: {
    backend: element("version persistent_state debug", {
      attributes: { type: oneOf("emulator") },
      children: {
        encryption: element("secret"),
        active_pcr_banks: { children: each("sha1 sha256 sha384 sha512", {}) },
        // `source` names a file in /etc/swtpm, from which libvirt makes a new TPM.
        profile: element("name removeDisabled", { attributes: { source: HOSTS } }),
      },
    }),
  },
});

function randomSourceRule({ attributes: { model }, text }: XmlTree): Rule {
  if (model === "builtin") return element("model");
  const isRandom = model === "random" && ["/dev/urandom", "/dev/random"].includes(text);
  return isRandom
    ? element("model", { text: ANY_TEXT })
    : refused("this element reads from a device of this host", "use /dev/urandom");
}

const VIRTIO_DRIVER = element(VIRTIO);

function memoryRule({ attributes: { model } }: XmlTree): Rule {
  if (model !== "dimm" && model !== "virtio-mem")
    return refused("this memory is a file or a device of this host");
  return device("model access discard", {
    children: {
      source: refused("it names NUMA nodes or huge pages of this host", "use <numatune> and <memoryBacking>"),
      driver: VIRTIO_DRIVER,
      target: element("dynamicMemslots", {
        children: {
          ...each("size block requested current", SIZE),
          node: WORD_TEXT,
          address: element("base"),
        },
      }),
    },
  });
}

const IOMMU: Rule = device("model", {
  children: {
    driver: element(
      "intremap caching_mode eim iotlb aw_bits dma_translation xtsup passthrough pciBus ats ril ssidsize oas",
      // With "on", these two use the host's own IOMMU.
      { attributes: each("accel cmdqv", oneOf("off")), children: { granule: element("mode size unit") } },
    ),
  },
});

export const DEVICES: Rule = {
  children: {
    // host-parts.ts replaces the emulator with this host's.
    emulator: { text: ANY_TEXT },
    disk: DISK,
    controller: CONTROLLER,
    interface: cardRule,
    ...each("serial console channel", portRule),
    parallel: ({ attributes: { type } }) =>
      type === "pty" || type === "null"
        ? device("type", { children: { source: HOSTS_ELEMENT, target: element("port") } })
        : refused("this element uses a file, a device or a connection of this host", "use `type='pty'`"),
    smartcard: ({ attributes: { type } }) =>
      type === "spicevmc"
        ? device("type", { attributes: { mode: oneOf("passthrough") } })
        : refused(
            "this element uses a card reader, certificates or a connection of this host",
            "use `type='spicevmc'`",
          ),
    memory: memoryRule,
    iommu: IOMMU,
    // host-check.ts checks that this host supports vsock.
    vsock: device("model", { children: { cid: element("auto address"), driver: VIRTIO_DRIVER } }),
    nvram: device(""),
    graphics: screenRule,
    audio: audioRule,
    video: VIDEO,
    tpm: TPM,
    input: ({ attributes: { type = "" } }) =>
      ["keyboard", "mouse", "tablet"].includes(type)
        ? device("type bus model", { children: { driver: VIRTIO_DRIVER } })
        : refused("this element reads from an input device of this host"),
    redirdev: ({ attributes: { type } }) =>
      type === "spicevmc"
        ? device("type bus", { children: { boot: BOOT } })
        : refused("this element uses a connection of this host", "use `type='spicevmc'`"),
    redirfilter: { children: { usbdev: elements("allow class vendor product version") } },
    sound: device("model multichannel streams", {
      children: { audio: element("id"), codec: elements("type"), driver: VIRTIO_DRIVER },
    }),
    rng: device("model", {
      children: { backend: randomSourceRule, rate: element("bytes period"), driver: VIRTIO_DRIVER },
    }),
    memballoon: device("model autodeflate freePageReporting", {
      children: { stats: element("period"), driver: VIRTIO_DRIVER },
    }),
    watchdog: device("model action"),
    panic: device("model"),
    hub: device("type"),
    hostdev: refused(
      "a passed-through device cannot migrate to another host",
      "`virsh detach-device` removes it",
    ),
    filesystem: refused("a folder of this host is shared with the guest"),
    shmem: refused("memory is shared with another program"),
  },
};
