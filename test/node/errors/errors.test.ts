import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { ApiError } from "../../../node/errors/control-errors.ts";
import { EXIT_CODES } from "../../../node/errors/error-entry.ts";
import {
  NODE_ERRORS,
  NodeError,
  type NodeErrorCode,
  type NodeErrorFacts,
} from "../../../node/errors/errors.ts";
import { nodeErrorOf } from "../../../node/errors/told-errors.ts";
import { HypervisorError } from "../../../node/hypervisors/errors.ts";
import { DeviceError } from "../../../node/hypervisors/kernel/errors.ts";
import { RpcError } from "../../../node/system/rpc.ts";
import { NetworkError } from "../../../node/transport/errors.ts";
import { ProtocolError } from "../../../protocol/errors.ts";
import { StorageError } from "../../../storage/errors.ts";
import { MetadataError, type MetadataErrorDetail } from "../../../storage/metadata/metadata-errors.ts";

/** An example of the details of every error code. The compiler reports a code without an example. */
const EXAMPLES: { [Code in NodeErrorCode]: NodeErrorFacts<Code> } = {
  USAGE: { reason: "one host is needed" },
  HTTP_OFF: {},
  HOST_SERVICED: { host: "beta" },
  MAINTAIN_BUSY: { host: "beta" },
  MAINTAIN_NOT_ALLOWED: { host: "beta", from: "alpha" },
  MAINTAIN_REFUSED: { reason: "beta does not answer", remedy: "bring beta up" },
  NETWORK_UNKNOWN: { network: "ofice", nearest: "office" },
  NETWORK_EXISTS: { network: "office" },
  NETWORK_UNCHANGED: {
    network: "office",
    host: "alpha",
    reason: "eth0 is no bridge",
    remedy: "name its bridge br0",
  },
  KERNELS_UNGUARDED: {
    path: "/srv/kernels",
    reason: "can be changed by every user",
    remedy: "`chmod go-w /srv/kernels`",
  },
  HTTP_PORT_TAKEN: { address: "127.0.0.1:4700" },
  HOST_SHORT: { lacks: "open files", remedy: "raise the limit" },
  BACKUP_REFUSED: { domain: "web", host: "alpha", reason: "the VM migrates", remedy: "try again later" },
  BACKUP_CUT_SHORT: { domain: "web", reason: "the daemon stops" },
  FOLDER_NOT_CHECKED: {
    folder: "/backup/web",
    reason: "it has no backup.json",
    remedy: "name another folder",
  },
  RESTORE_FOLDER: { folder: "/backup/web", reason: "it has no backup.json", remedy: "name another folder" },
  RESTORE_REFUSED: {
    domain: "web",
    reason: "the backup is of another VM, db",
    remedy: "name another folder",
  },
  RESTORE_UNFINISHED: { domain: "web", reason: "libvirt does not answer" },
  RESTORE_FAILED: { reason: "the connection to beta was lost" },
  BACKUP_HOOK: { folder: "/backup/web", path: "/hooks/post-backup", reason: "it ended with exit code 1" },
  BACKUP_FOLDER: { folder: "/backup/web", reason: "another backup writes there now", remedy: "wait for it" },
  TRIAL_REFUSED: {
    domain: "web",
    host: "beta",
    reason: "it has no network card",
    remedy: "leave out --bridge",
  },
  TRIAL_FAILED: { domain: "web", host: "beta", point: "7.412", reason: "the guest crashed" },
  TRIAL_CUT_SHORT: { domain: "web", host: "beta", reason: "the daemon stops" },
  CONFIG_INVALID: { source: "/etc/config.json", issues: ["name: must be text", "peers: must be a list"] },
  SETUP_FOREIGN: { paths: ["/etc/xen/scripts/block-sojourn"] },
  DAEMON_NEEDED: { domains: ["web", "mail"] },
  XL_CONFIG: { file: "/etc/xen/web.cfg", problems: ["line 7: pci", "line 9: vfb"] },
  XL_AUTOSTART: { file: "/etc/xen/web.cfg", link: "/etc/xen/auto/web.cfg" },
  XL_RUNNING: { name: "web" },
  SETUP_SELINUX: { reason: "libvirt's hook does not work", remedy: "send the report" },
  SETUP_IN_USE: { domains: ["3f2a"] },
  FAULTS_DISABLED: { spec: "source-frozen:kill" },
  DOMAIN_UNKNOWN: { query: "web" },
  DOMAIN_AMBIGUOUS: { query: "we", matches: ["web", "wet"] },
  DOMAIN_EXISTS: { name: "web", domain: "3f2a" },
  DOMAIN_ELSEWHERE: { domain: "web", host: "bravo" },
  PURGE_REFUSED: { domain: "web", reason: "it is the only one", remedy: "copy it somewhere first" },
  NO_COPY_HERE: { domain: "web", host: "bravo", copies: ["alpha"] },
  DOMAIN_STOPPING: { domain: "web" },
  DOMAIN_DESTROYED: { domain: "web" },
  DOMAIN_FROZEN: { domain: "web" },
  VBD_UNKNOWN: { domain: "web", vbd: "root" },
  DOMAIN_DISK_FULL: { domain: "web", full: "/srv" },
  DOMAIN_STATE: { domain: "web", state: "stopped", wanted: "running" },
  GENERATION_PASSED: { domain: "web", asked: 41, generation: 43 },
  NOT_OWNER: { domain: "web", owner: "bravo", generation: 41 },
  OWNERSHIP_UNCERTAIN: { domain: "web", reason: "repaired" },
  NO_LEASE: { domain: "web" },
  FUSE_FAILED: { domain: "web", reason: "the fencing process does not answer" },
  DOMAIN_REPLACED: { name: "web", domain: "d1", successor: "d2", host: "beta" },
  HOST_EXCLUDED: { domain: "web", dataDir: "/var/lib/sojourn", copy: "replica" },
  HOST_TWICE: { host: "alpha" },
  DOMAIN_OUTDATED: { domain: "web", states: "beta has a newer replica" },
  HOST_UNKNOWN: { query: "charlie" },
  NO_HOST_FITS: { domain: "web", reason: "beta: it is down" },
  HOST_UNFIT: { host: "beta", reasons: ["it has no bridge lan"] },
  RELEASE_REFUSED: { domain: "web", reason: "a file is in the way", remedy: "move it out of the way" },
  HOST_DEAD: { host: "beta", status: "dead", seconds: 12 },
  HOST_HAS_DOMAINS: { host: "beta", domains: ["web (copies: alpha)", "db (no replica elsewhere)"] },
  HOST_AMBIGUOUS: { query: "12D3", matches: ["12D3a", "12D3b"] },
  LAYER_DAMAGED: { domain: "web", path: "/images/layer", use: "a base image of vda" },
  LAYER_CHANGED: { domain: "web", path: "/images/layer", use: "a base image of vda" },
  LAYER_MISSING: { domain: "web", path: "/images/layer", use: "a base image of vda" },
  MIGRATION_UNKNOWN: { migration: "m-77" },
  MIGRATION_BUSY: { domain: "web", migration: "m-77" },
  MIGRATION_TO_SELF: { domain: "web", host: "alpha" },
  MIGRATION_UNCHECKED: { domain: "web", says: "Its live disk is damaged", remedy: "restore a backup" },
  MIGRATION_CANCELLED: { domain: "web", host: "alpha", reason: "the operator" },
  MIGRATION_TOO_LATE: { domain: "web", host: "bravo" },
  MIGRATION_FAILED: { domain: "web", host: "alpha", reason: "a read error" },
  MIGRATION_WAITS: { domain: "web", host: "alpha", to: "beta" },
  MIGRATION_REFUSED: {
    domain: "web",
    host: "alpha",
    to: "beta",
    cause: "VBD_BUSY",
    reason: "root is in use by process 7",
  },
  MIGRATION_UNFINISHED: { domain: "web", host: "bravo", reason: "the link is down" },
  MIGRATION_UNDECIDED: { domain: "web", host: "bravo", reason: "the link is down" },
  MIGRATION_NOT_BOOTED: { domain: "web", host: "beta", reason: "too little memory is free" },
  MIGRATION_INTERRUPTED: { domain: "web", host: "bravo" },
  NETWORK_NOT_ALLOWED: {
    domain: "web",
    host: "bravo",
    networks: ["stream:/run/net"],
    allowed: ["bridge:*", "stream:/run/net"],
  },
  GUEST_AGENT: { domain: "web", reason: "its guest agent does not answer", remedy: "start the agent" },
  COURIER_FILE: { file: "/mnt/web", reason: "its disk is full", remedy: "make room on the disk" },
  COURIER_STOPPED: { what: "export of web", reason: "its guest ended" },
  IMPORT_REFUSED: { file: "/mnt/web", domain: "web", reason: "a newer replica", remedy: "delete the file" },
  DESTINATION_FULL: { host: "bravo", neededBytes: 997, freeBytes: 154, reservedBytes: 77, folder: "/srv" },
  DESTINATION_MEMORY: { host: "bravo", neededBytes: 997, freeBytes: 154, reservedBytes: 77 },
  PROTECTION_REFUSED: { domain: "web", host: "beta", reason: "its disk is full", remedy: "choose another" },
  POINT_UNKNOWN: { domain: "web", host: "beta", point: "7.3", points: ["7.5", "7.4"] },
  REPLICA_DAMAGED: { domain: "web", host: "beta", point: "7.412", vbd: "root", offset: 8192 },
  POINT_DAMAGED: { domain: "web", host: "beta", point: "7.412" },
  POINT_CHANGED: { domain: "web", host: "beta", point: "7.412", way: "repair" },
  POINTS_KEPT: { domain: "web", host: "beta", what: "2 older points" },
  OWNERSHIP_UNPROVED: { domain: "web", host: "bravo", reason: "no proof", remedy: "remove the copy first" },
  RESTART_REFUSED: { domain: "web", reason: "that takes three hosts", remedy: "invite a third one" },
  DOMAIN_GUARDED: { domain: "web", reason: "it is being handed over", remedy: "wait half a minute" },
  CONFLICT_STAYS: { domain: "web", host: "beta", reason: "its file is damaged", remedy: "restore a backup" },
  VBD_SIZE_MISMATCH: { vbd: "root", sizeBytes: 4097, foundBytes: 1023 },
  VBD_DEVICE_SMALL: {
    domain: "web",
    vbd: "root",
    path: "/dev/vg0/web",
    sizeBytes: 8192,
    foundBytes: 4096,
  },
  VBD_FORMAT: { path: "/srv/web.qcow2", found: "a qcow2 image of 10GiB, on top of base.qcow2" },
  VBD_RESIZED: { vbd: "disk0", sizeBytes: 4096, foundBytes: 8192 },
  VBD_REPLACED: { domain: "web", path: "/srv/web.raw", uses: "another file", remedy: "move it back" },
  VBD_BUSY: { vbd: "root", holder: "qemu-nbd 77" },
  HYPERVISOR_UNSUPPORTED: { host: "bravo", hypervisor: "xen" },
  HYPERVISOR_FAILED: { reason: "xl said no" },
  DOMAIN_IMMOVABLE: { reason: "the disk /srv/data.img is missing", remedy: "name it" },
  DOMAIN_SPEC: { field: "memoryBytes", reason: "at least 4 MiB" },
  PEER_UNREACHABLE: { host: "bravo", reason: "connection refused" },
  HOST_TOO_OLD: { older: "bravo", newer: "alpha", oldest: "0.6.0", version: "0.7.0" },
  PEER_VERSION: { host: "bravo", ours: 41, theirs: 43 },
  PEER_REFUSED: { host: "bravo", reason: "a moon phase" },
  CONSOLE_FAILED: { domain: "web", reason: "virsh: not found" },
  COMMAND_TOO_NEW: { host: "bravo" },
  COMMANDS_NOT_TAKEN: { host: "bravo", from: "alpha", command: "migrate" },
  COMMAND_UNANSWERED: { host: "bravo", reason: "the link is down" },
  PEER_MISBEHAVED: { reason: "a frame too large" },
  CLUSTER_NONE: {},
  CLUSTER_ALREADY: { cluster: "0123456789abcdef", members: 41 },
  TOKEN_INVALID: { reason: "a part of it is missing" },
  JOIN_REFUSED: { host: "bravo", reason: "the token is used up" },
  OPERATOR_KEY_NEEDED: { key: "12D3KooWOperator" },
  OPERATOR_KEY_OTHER: { key: "12D3KooWOperator", given: "12D3KooWOther" },
  OPERATOR_KEY_UNUSABLE: { file: "/media/operator.pem", reason: "it is a folder" },
  CLUSTER_FILE_EXPOSED: { file: "/data/cluster.json", mode: "0644" },
  CLUSTER_FILE_CORRUPT: { file: "/data/cluster.json", reason: "empty" },
  DATA_FOLDER_LOCKED: { reason: "in use" },
  DATA_FOLDER_CORRUPT: { reason: "damaged" },
  DATA_FOLDER_VERSION: { reason: "newer" },
  DATA_FOLDER_FULL: { reason: "no space" },
  DATA_FOLDER_UNAVAILABLE: { reason: "read-only" },
  DATA_FOLDER_MOVED: {
    domains: ["web"],
    before: "/var/lib/sojourn",
    now: "/srv/sojourn",
    remedy: "`ln -s`",
  },
  FILE_MISSING: { path: "/srv/web.img" },
  FILE_UNUSABLE: { path: "/srv/web.img", reason: "it is a folder" },
  STORAGE_FAILED: { reason: "no space is left" },
  RECORD_CORRUPT: { reason: "domain/web" },
  FOLDER_UNGUARDED: { path: "/data", reason: "belongs to anna", remedy: "`chown root /data`" },
  HOST_KEY_MISSING: { file: "/data/host.key" },
  HOST_KEY_EXPOSED: { file: "/data/host.key", mode: "0644" },
  HOST_KEY_CORRUPT: { file: "/data/host.key", reason: "empty" },
  LISTEN_FAILED: { reason: "this host cannot listen on 10.0.0.5:4701" },
  FAULT_INJECTED: { point: "source-frozen" },
  DATA_PROCESS_DOWN: {},
  DATA_PROCESS_SILENT: {},
  STOPPING: {},
  INTERNAL: { reason: "a null" },
};
const CODES = Object.keys(NODE_ERRORS) as NodeErrorCode[];

test.each(CODES)(
  "the error %s names all its facts in one line, and has a meaning and a valid exit code",
  (code) => {
    const facts: Record<string, unknown> = EXAMPLES[code];
    const error = new NodeError(code, facts as never);
    for (const fact of Object.values(facts).flat()) {
      expect(`${error.message} ${error.remedy}`).toContain(String(fact));
    }
    expect(error.message).not.toMatch(/undefined|\[object|\n/);
    expect(NODE_ERRORS[code].meaning).toMatch(/^[A-Z].{10,}\.$/);
    expect(Object.keys(EXIT_CODES)).toContain(String(error.exitCode));
    expect(error.exitCode).not.toBe(0);
  },
);

test.each(CODES.filter((code) => !code.startsWith("DATA_FOLDER_")))("the error %s has a remedy", (code) => {
  const error = new NodeError(code, EXAMPLES[code] as never);
  expect(error.remedy?.length).toBeGreaterThan(10);
});

test("an error keeps its message, remedy, details and exit code over the control socket", () => {
  const sent = JSON.parse(
    JSON.stringify(new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host: "bravo" }).toBody()),
  );
  expect(sent).toEqual({
    code: "DOMAIN_ELSEWHERE",
    message: "web is on bravo",
    remedy: "run this on bravo",
    detail: { domain: "web", host: "bravo" },
    exitCode: 1,
  });
  expect(new ApiError(sent)).toMatchObject({ code: "DOMAIN_ELSEWHERE", exitCode: 1 });
});

const STORAGE: {
  [Code in MetadataErrorDetail["code"]]: [
    Omit<Extract<MetadataErrorDetail, { code: Code }>, "code">,
    NodeErrorCode,
  ];
} = {
  METADATA_LOCKED: [{ folder: "/data" }, "DATA_FOLDER_LOCKED"],
  METADATA_CORRUPT: [{ folder: "/data", reason: "bad" }, "DATA_FOLDER_CORRUPT"],
  METADATA_RECORDS_DROPPED: [{ folder: "/data", droppedBytes: 7 }, "DATA_FOLDER_CORRUPT"],
  METADATA_FULL: [{ folder: "/data" }, "DATA_FOLDER_FULL"],
  METADATA_UNAVAILABLE: [{ folder: "/data", reason: "EACCES" }, "DATA_FOLDER_UNAVAILABLE"],
  METADATA_SCHEMA_NEWER: [{ folder: "/data", found: 9, known: 1 }, "DATA_FOLDER_VERSION"],
  METADATA_FOREIGN: [{ folder: "/data" }, "DATA_FOLDER_VERSION"],
  METADATA_RECORD_INVALID: [{ key: "domain/web", reason: "bad" }, "RECORD_CORRUPT"],
  METADATA_DOMAIN_AMBIGUOUS: [{ query: "w", matches: ["web"] }, "DOMAIN_AMBIGUOUS"],
  METADATA_GENERATION_LOWERED: [{ domain: "web", stored: 3, offered: 2 }, "INTERNAL"],
  METADATA_OWNER_CHANGED: [{ domain: "web", generation: 3, stored: "a", offered: "b" }, "INTERNAL"],
  METADATA_CLOSED: [{}, "STOPPING"],
};

test.each(Object.entries(STORAGE))(
  "the storage error %s becomes the right error for users",
  (code, [facts, expected]) => {
    const cause = new MetadataError({ code, ...facts } as MetadataErrorDetail);
    const told = nodeErrorOf(cause);
    expect(told).toMatchObject({ code: expected, cause });
    if (expected.startsWith("DATA_FOLDER")) expect(told.message).toBe(cause.message);
  },
);

test("an error is recognized by its code, because its class is lost between processes", () => {
  const copy = Object.assign(new Error("web is …"), {
    code: "MIGRATION_BUSY",
    detail: { domain: "web", migration: "m" },
  });
  expect(nodeErrorOf(copy)).toMatchObject({
    code: "MIGRATION_BUSY",
    message: "web is being migrated already (m)",
  });
  const protocol = new ProtocolError({ code: "PROTOCOL_UNKNOWN_MESSAGE", type: 77 });
  expect(nodeErrorOf(protocol)).toMatchObject({ code: "PEER_MISBEHAVED", cause: protocol });
  expect(nodeErrorOf(new RangeError("off by one"))).toMatchObject({
    code: "INTERNAL",
    detail: { reason: "off by one" },
  });
  expect(nodeErrorOf("a string")).toMatchObject({ code: "INTERNAL", detail: { reason: "a string" } });
  const own = new NodeError("STOPPING", {});
  expect(nodeErrorOf(own)).toBe(own);
});

const path = "/srv/web.img";
const FOREIGN: [error: Error, code: NodeErrorCode, told: string][] = [
  [new StorageError({ code: "STORAGE_NOT_FOUND", path }), "FILE_MISSING", path],
  [
    new StorageError({ code: "STORAGE_WRONG_KIND", path }),
    "FILE_UNUSABLE",
    `${path} cannot be used: it is neither`,
  ],
  [new StorageError({ code: "STORAGE_EXISTS", path }), "FILE_UNUSABLE", path],
  [
    new StorageError({ code: "STORAGE_SIZE_MISMATCH", path, sizeBytes: 7, expectedBytes: 9 }),
    "VBD_RESIZED",
    `${path} has shrunk: it had 9 bytes, and 7 are left`,
  ],
  [new StorageError({ code: "STORAGE_FULL", operation: "write" }), "STORAGE_FAILED", "no space is left"],
  [
    new StorageError({ code: "STORAGE_FULL", operation: "write", limit: "EDQUOT" }),
    "STORAGE_FAILED",
    "the disk quota of the daemon's user is used up",
  ],
  [new StorageError({ code: "STORAGE_IO", operation: "read", reason: "EIO" }), "STORAGE_FAILED", "read: EIO"],
  [Object.assign(new Error("stat"), { code: "ENOENT", path }), "FILE_MISSING", path],
  [new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: "web" }), "DOMAIN_STATE", "web is off"],
  [
    new HypervisorError({ code: "HYPERVISOR_BAD_STATE", operation: "suspend", state: "incoming" }),
    "HYPERVISOR_FAILED",
    "suspend is not possible while the VM is incoming",
  ],
  [
    new NetworkError({
      code: "NETWORK_LISTEN_FAILED",
      addresses: "/ip4/10.0.0.5/tcp/4701",
      reason: "listen EADDRINUSE: address already in use",
    }),
    "LISTEN_FAILED",
    "this host cannot listen on 10.0.0.5:4701: something else listens there",
  ],
];

test.each(FOREIGN)("%s becomes the error %s", (error, code, told) => {
  expect(nodeErrorOf(error)).toMatchObject({ code, message: expect.stringContaining(told), cause: error });
});
test.each(["INTERNAL", "USAGE", "HYPERVISOR_FAILED"])(
  "an error %s without details, as it arrives from another process, becomes INTERNAL and keeps its text",
  (code) => {
    const crossed = new RpcError(code, "off by one");
    expect(nodeErrorOf(crossed)).toMatchObject({ code: "INTERNAL", detail: { reason: "off by one" } });
  },
);

test("a failure of a hypervisor or device keeps its text, and a wrong setting is reported as a wrong setting", () => {
  const bad = new HypervisorError({ code: "HYPERVISOR_BAD_SPEC", field: "memoryBytes", reason: "too small" });
  expect(nodeErrorOf(bad)).toMatchObject({ code: "DOMAIN_SPEC", exitCode: 2, detail: { field: "memory" } });
  const failed = new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason: "no memory" });
  for (const error of [failed, new DeviceError("no memory")]) {
    expect(nodeErrorOf(error)).toMatchObject({ code: "HYPERVISOR_FAILED", detail: { reason: "no memory" } });
  }
});

test("no error code is defined twice", () => {
  const folder = join(import.meta.dirname, "../../../node/errors");
  const defined = readdirSync(folder)
    .map((name) => readFileSync(join(folder, name), "utf8"))
    .join("\n")
    .matchAll(/^ {2}([A-Z_]+): entry</gm)
    .map((match) => match[1])
    .toArray();
  expect(defined.toSorted()).toEqual(CODES.toSorted());
});

test("the remedy for an enlarged vbd never suggests truncating it, because the guest may have used the new part", () => {
  const remedyOf = (foundBytes: number): string | undefined =>
    new NodeError("VBD_RESIZED", { vbd: "root", sizeBytes: 8192, foundBytes }).remedy;
  expect(remedyOf(4096)).toContain("8192 bytes again");
  expect(remedyOf(16384)).not.toContain("8192");
});

test("a guest that ignores its power button is not called a failure of the hypervisor", () => {
  const reason = "the power button had no effect for 120 s";
  const { code, message } = nodeErrorOf(new HypervisorError({ code: "HYPERVISOR_SHUTDOWN_IGNORED", reason }));
  expect({ code, message }).toEqual({ code: "HYPERVISOR_FAILED", message: reason });
});

test("a host that is sent a domain which it counts as its own does not say that it may not run it", () => {
  const { message, remedy } = new NodeError("NOT_OWNER", {
    domain: "web",
    owner: "beta",
    generation: 3,
    isHere: true,
  });
  expect(message).toMatch(/^beta still counts web as its own/);
  expect(remedy).toContain("sojourn recover web");
});
