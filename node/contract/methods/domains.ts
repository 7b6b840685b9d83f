/** The RPC methods for VMs, their disks and their copies. */

import { z } from "zod";
import { VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../../protocol/limits.ts";
import { withPlainMacs } from "../../system/mac-address.ts";
import { formatSize } from "../../system/sizes.ts";
import {
  commandParams,
  domainParams,
  name,
  noParams,
  path,
  reference,
  sizeBytes,
  Texts,
  travellingParams,
} from "../fields.ts";
import { byHandler, method, TO_NAMED_HOST, TO_OWNER } from "../method.ts";
import { CustodyReport, RecoverReport } from "../schemas/custody.ts";
import {
  DomainDetail,
  DomainRow,
  Done,
  LeftOver,
  Purged,
  Released,
  ReplicaRow,
  VerifyReport,
} from "../schemas/domains.ts";
import { HistoryRow } from "../schemas/migrations.ts";
import { VbdMap } from "../schemas/vbd-map.ts";

const CONFIG_LENGTH_MAX = 64 << 10;

const vbdSizeBytes = sizeBytes.max(
  VBD_SIZE_BYTES_MAX,
  `a disk has at most ${formatSize(VBD_SIZE_BYTES_MAX)}`,
);

/**
 * A disk of a new VM. `sizeBytes` alone: a new, empty disk. `path`: this file or device becomes the disk and is not
 * copied. `image`: a new disk that starts as a copy of this file and has at least `sizeBytes`. `flatten`: `image` may
 * be in a format such as qcow2; the copy gets what a guest would see in it. `overwrite`: the test guest (`wasm`) may
 * write to `path`, or to the copy of `image`; otherwise it only reads it.
 */
const vbd = z
  .strictObject({
    name,
    sizeBytes: vbdSizeBytes.exactOptional(),
    path: path.exactOptional(),
    image: path.exactOptional(),
    flatten: z.boolean().exactOptional(),
    overwrite: z.boolean().exactOptional(),
  })
  .refine(
    (value) => value.overwrite !== true || (value.path ?? value.image) !== undefined,
    "only a path or an image's copy can be overwritten",
  )
  .refine((value) => value.flatten !== true || value.image !== undefined, "only an image can be flattened")
  .refine(
    (value) => value.sizeBytes !== undefined || value.path !== undefined || value.image !== undefined,
    "needs sizeBytes, path or image",
  )
  .refine(
    (value) => value.path === undefined || (value.sizeBytes === undefined && value.image === undefined),
    "path cannot be combined with sizeBytes or image",
  );

const config = z
  .string()
  .max(CONFIG_LENGTH_MAX)
  .refine((text) => {
    try {
      JSON.parse(text);
      return true;
    } catch {
      return false;
    }
  }, "must be JSON")
  .overwrite(withPlainMacs);

const vbds = z
  .array(vbd)
  .max(VBDS_MAX)
  .refine(
    (all) => new Set(all.map((entry) => entry.name)).size === all.length,
    "two disks have the same name",
  )
  .readonly();

const create = z.strictObject({
  name,
  hypervisor: name,
  memoryBytes: sizeBytes,
  vbds,
  config: config.describe("the settings that only the chosen hypervisor knows, as JSON"),
  runningAs: reference
    .describe("xen: the name under which xl runs this VM now; it is taken over without a reboot")
    .exactOptional(),
});

const set = z.strictObject({
  domain: reference,
  name: name.describe("the VM's new name; all other changes need a VM that is off").exactOptional(),
  memoryBytes: sizeBytes.exactOptional(),
  cpus: z.int().min(1).exactOptional(),
  commonCpu: z
    .strictObject({ hosts: z.array(reference).min(1).max(1000).exactOptional() })
    .describe(
      "give the VM the processor features that its host shares with `hosts`, or with all; no other change",
    )
    .exactOptional(),
  vbds: vbds.describe("new disks; one that the VM has already is enlarged to `sizeBytes`").exactOptional(),
  renamedVbds: z
    .array(z.strictObject({ from: reference, to: name }))
    .max(VBDS_MAX)
    .exactOptional(),
  removedVbds: z.array(reference).max(VBDS_MAX).exactOptional(),
  deletesFiles: z
    .boolean()
    .describe("delete the files of the removed disks that Sojourn created; otherwise they stay")
    .exactOptional(),
  nics: z
    .array(z.strictObject({ mac: z.string().min(1).max(64).exactOptional(), bridge: reference }))
    .max(64)
    .describe("new network cards; one whose address the VM has already gets another bridge")
    .exactOptional(),
  removedNics: z.array(z.string().min(1).max(64)).max(64).exactOptional(),
  config: config
    .describe("settings of the hypervisor to change, as JSON; null removes one, and the others stay")
    .exactOptional(),
});

export type CreateParams = z.output<typeof create>;
export type SetParams = z.output<typeof set>;
export type VbdRequest = z.output<typeof vbd>;

const Ended = Done.extend({
  notes: Texts.describe(
    "says if the voters of a VM with automatic failover have not heard of it",
  ).exactOptional(),
});

export const domainMethods = {
  create: method({
    params: create,
    result: Done.extend({
      notes: Texts.describe("how the new VM differs from the request").exactOptional(),
      wasRegistered: z
        .literal(true)
        .describe("only from the command: it has changed nothing")
        .exactOptional(),
    }),
    audited: ["hypervisor", "memoryBytes", "vbds"],
  }),
  start: method({
    params: travellingParams,
    result: Done.extend({
      unheard: Texts.describe(
        "hosts that do not answer; if one of them has adopted the VM, it runs there, too",
      ).exactOptional(),
      notes: Texts.describe(
        "disks that another program wrote while the VM was off, and whether its failover is still off",
      ).exactOptional(),
    }),
    audited: [],
    forwarded: byHandler("start"),
  }),
  /**
   * Stops a VM. `drain`: only because the host is shutting down. `undrain` later starts it again, unless a user has
   * started or stopped it since.
   */
  stop: method({
    params: z.strictObject({ ...travellingParams.shape, drain: z.boolean().exactOptional() }),
    result: Ended,
    audited: ["drain"],
    forwarded: byHandler("stop"),
  }),
  destroy: method({
    params: commandParams,
    result: Ended,
    audited: [],
    forwarded: TO_OWNER,
  }),
  /**
   * Enlarges a virtual disk. If it is a file, Sojourn enlarges the file; a device must have the new size already. A
   * running guest sees the new size at once.
   */
  resize: method({
    params: z.strictObject({ domain: reference, vbd: reference, sizeBytes: vbdSizeBytes }),
    result: z.strictObject({
      domain: z.string(),
      name: z.string(),
      vbd: z.string(),
      sizeBytes: z.int().describe("the disk's new size, which may be rounded up"),
    }),
    audited: ["vbd", "sizeBytes"],
    forwarded: TO_OWNER,
  }),
  /** Changes a VM: its name, and while it is off also its memory, processors, disks and network cards. */
  set: method({
    params: set,
    result: z.strictObject({
      domain: z.string(),
      name: z.string().describe("the VM's name from now on"),
      notes: Texts.describe("what else the user has to know, such as where the file of a removed disk is"),
    }),
    audited: [
      "name",
      "memoryBytes",
      "cpus",
      "commonCpu",
      "vbds",
      "renamedVbds",
      "removedVbds",
      "deletesFiles",
      "nics",
      "removedNics",
    ],
    forwarded: TO_OWNER,
  }),
  /** Removes the VM, or this host's replica of it, from this host for good. */
  purge: method({
    params: z.strictObject({ domain: reference, onlyCopy: z.boolean().exactOptional() }),
    result: Purged,
    audited: ["onlyCopy"],
    findsRemovedDomains: true,
    forwarded: TO_NAMED_HOST,
  }),
  /** Ends Sojourn's management of a VM. From its next start on, the VM runs on this host without Sojourn. */
  release: method({
    params: domainParams,
    result: Released,
    audited: [],
    forwarded: TO_OWNER,
  }),
  /** Lists left-over files: files of VMs that are still on this host, although it does not use them any more. */
  "left-over": method({
    params: z.strictObject({ domain: reference.exactOptional() }),
    result: z.array(LeftOver).readonly(),
    audited: false,
    findsRemovedDomains: true,
    forwarded: TO_NAMED_HOST,
  }),
  /** Deletes the left-over files of one VM. */
  "remove-left-over": method({
    params: domainParams,
    result: z.strictObject({
      removed: z.array(LeftOver).readonly(),
      left: Texts.describe("files and devices that Sojourn did not create"),
    }),
    audited: [],
    findsRemovedDomains: true,
    forwarded: TO_NAMED_HOST,
  }),
  list: method({
    params: noParams,
    result: z.array(DomainRow).readonly(),
    audited: false,
  }),
  show: method({
    params: domainParams,
    result: DomainDetail,
    audited: false,
  }),
  recover: method({
    params: z.strictObject({
      domain: reference,
      adopt: z
        .strictObject({
          reason: z.string().min(1).max(1024),
          // Commands of 0.6.0 send a user's name here. It is ignored: the name that the kernel reports is recorded.
          user: z.string().min(1).max(256).exactOptional(),
          althoughAlive: z.boolean().exactOptional(),
          althoughOlder: z.boolean().exactOptional(),
          dropPoints: z.boolean().describe("do not set this host's other points aside").exactOptional(),
          point: z
            .string()
            .min(1)
            .max(64)
            .describe("an older point of this host, such as 7.380")
            .exactOptional(),
        })
        .exactOptional(),
    }),
    result: RecoverReport,
    audited: ["adopt", "althoughAlive", "althoughOlder"],
    forwarded: TO_NAMED_HOST,
  }),
  replicas: method({
    params: z.strictObject({ domain: reference.exactOptional() }),
    result: z.array(ReplicaRow).readonly(),
    audited: false,
    findsRemovedDomains: true,
  }),
  history: method({
    params: domainParams,
    result: z.array(HistoryRow).readonly(),
    audited: false,
    isOpenToMembers: true,
    http: {
      path: "/domains/{domain}/stays",
      summary: "The VM's stays on hosts, and what each migration has cost",
    },
  }),
  custody: method({
    params: domainParams,
    result: CustodyReport,
    audited: false,
    http: {
      path: "/domains/{domain}/custody",
      summary: "The signed record of the VM's moves, and its problems",
    },
  }),
  verify: method({
    params: domainParams,
    result: VerifyReport,
    audited: false,
    forwarded: TO_OWNER,
  }),
  /**
   * Returns a map of a virtual disk (the first one, if `vbd` is absent): which generation last wrote each part. The
   * map has at most `cells` parts.
   */
  map: method({
    params: z.strictObject({
      domain: reference,
      vbd: reference.exactOptional(),
      cells: z.int().min(1).max(2048).exactOptional(),
      from: z.int().min(0).exactOptional(),
      to: z.int().min(1).exactOptional(),
    }),
    result: VbdMap,
    audited: false,
    isOpenToMembers: true,
  }),
};
