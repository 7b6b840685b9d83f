/** Translates errors of storage, hypervisors, the network and the system into errors that a user can read. */

import { messageOf } from "../../protocol/errors.ts";
import { isDiskFull, spaceLimitOf } from "../../storage/errors.ts";
import { factsOfSystem } from "../system/rpc.ts";
import { shortageOf, shortageOfCode } from "../system/shortage.ts";
import { whyNoSpace } from "../system/space-limit.ts";
import { ApiError } from "./control-errors.ts";
import { isNodeErrorCode, NodeError, type NodeErrorCode, type NodeErrorFacts } from "./errors.ts";

/** Errors for which the user sees the original message without changes. */
const WITH_REASON = {
  METADATA_LOCKED: "DATA_FOLDER_LOCKED",
  METADATA_CORRUPT: "DATA_FOLDER_CORRUPT",
  METADATA_RECORDS_DROPPED: "DATA_FOLDER_CORRUPT",
  METADATA_SCHEMA_NEWER: "DATA_FOLDER_VERSION",
  METADATA_FOREIGN: "DATA_FOLDER_VERSION",
  METADATA_FULL: "DATA_FOLDER_FULL",
  METADATA_UNAVAILABLE: "DATA_FOLDER_UNAVAILABLE",
  METADATA_RECORD_INVALID: "RECORD_CORRUPT",
  NETWORK_LISTEN_FAILED: "LISTEN_FAILED",
} as const satisfies Record<string, NodeErrorCode>;

/** Fields in the description of a VM, with the names of the options that set them on the command line. */
const FIELDS: Readonly<Record<string, string>> = { memoryBytes: "memory", config: "settings" };

/** All details that an error can have. Each code has only some of them. */
type Facts = Partial<
  Record<"path" | "reason" | "operation" | "state" | "domain" | "field" | "remedy", string>
> &
  Partial<Record<"sizeBytes" | "expectedBytes", number>>;

/**
 * Turns any error into one for the user. It compares the error's code and not its class, because errors from the
 * daemon's other process have lost their class. An unknown error becomes INTERNAL and keeps its message.
 */
export function nodeErrorOf(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  const { code, detail } = codedOf(error);
  const shortage = shortageOf(error) ?? shortageOfCode(detail.reason);
  const reason = messageOf(error);
  const tell = <Code extends NodeErrorCode>(as: Code, facts: NodeErrorFacts<Code>): ApiError =>
    new NodeError(as, facts, { cause: error });
  if (shortage !== undefined) return tell("HOST_SHORT", shortage);
  if (isNodeErrorCode(code)) return tell(code, detail as NodeErrorFacts<NodeErrorCode>);
  if (Object.hasOwn(WITH_REASON, code))
    return tell(WITH_REASON[code as keyof typeof WITH_REASON], { reason });
  if (code === "METADATA_DOMAIN_AMBIGUOUS") {
    return tell("DOMAIN_AMBIGUOUS", detail as NodeErrorFacts<"DOMAIN_AMBIGUOUS">);
  }
  if (code === "RPC_LOST" || code === "RPC_CLOSED") return tell("DATA_PROCESS_DOWN", {});
  if (code === "METADATA_CLOSED") return tell("STOPPING", {});
  if (code.startsWith("PROTOCOL_")) return tell("PEER_MISBEHAVED", { reason });
  const limit = spaceLimitOf(error);
  if (limit !== undefined) return tell("STORAGE_FAILED", whyNoSpace(limit));
  const told = hypervisorFailure(code, detail) ?? storageFailure(code, detail);
  if (told === undefined) return tell("INTERNAL", { reason });
  return tell<NodeErrorCode>(told[0], told[1]);
}

type Told = { [Code in NodeErrorCode]: [code: Code, facts: NodeErrorFacts<Code>] }[NodeErrorCode];

/**
 * Translates errors of a hypervisor adapter, or of the kernel's block devices. Returns undefined for other
 * errors.
 */
function hypervisorFailure(code: string, detail: Facts): Told | undefined {
  const { reason = code, field = "", domain = "", operation, state = "" } = detail;
  switch (code) {
    case "HYPERVISOR_BAD_SPEC":
      return ["DOMAIN_SPEC", { field: FIELDS[field] ?? field, reason }];
    case "HYPERVISOR_IMMOVABLE":
      return ["DOMAIN_IMMOVABLE", { reason, remedy: detail.remedy ?? "" }];
    case "HYPERVISOR_NO_SUCH_DOMAIN":
      return ["DOMAIN_STATE", { domain, state: "shutoff", wanted: "running" }];
    case "HYPERVISOR_SHUTDOWN_IGNORED":
      return ["HYPERVISOR_FAILED", { reason, isGuestsFault: true }];
    case "HYPERVISOR_BAD_STATE":
      return ["HYPERVISOR_FAILED", { reason: `${operation} is not possible while the VM is ${state}` }];
    default:
      if (!code.startsWith("HYPERVISOR_") && code !== "DEVICE_FAILED") return undefined;
      return ["HYPERVISOR_FAILED", { reason }];
  }
}

/**
 * Translates errors of a virtual disk's store, or of a system call on a file. Returns undefined for other
 * errors.
 */
function storageFailure(code: string, detail: Facts): Told | undefined {
  const { path = "", operation, reason = code, sizeBytes = 0, expectedBytes = 0 } = detail;
  if (isDiskFull({ code })) return ["STORAGE_FAILED", { reason: "no space is left" }];
  switch (code) {
    case "STORAGE_NOT_FOUND":
    case "ENOENT":
      return ["FILE_MISSING", { path }];
    case "STORAGE_WRONG_KIND":
      return ["FILE_UNUSABLE", { path, reason: "it is neither a file nor a block device" }];
    case "EACCES":
    case "EPERM":
      return ["FILE_UNUSABLE", { path, reason: "the daemon may not open it" }];
    case "STORAGE_EXISTS":
      return ["FILE_UNUSABLE", { path, reason: "it already exists, and was not changed" }];
    case "STORAGE_SIZE_MISMATCH":
      return ["VBD_RESIZED", { vbd: path, sizeBytes: expectedBytes, foundBytes: sizeBytes }];
    case "STORAGE_IO":
      return ["STORAGE_FAILED", { reason: `${operation}: ${reason}` }];
    default:
      if (path === "" || !Object.hasOwn(PATH_PROBLEMS, code)) return undefined;
      return ["FILE_UNUSABLE", { path, reason: PATH_PROBLEMS[code]! }];
  }
}

const PATH_PROBLEMS: Readonly<Record<string, string>> = {
  EISDIR: "it is a folder",
  ENOTDIR: "a part of its path is no folder",
  ELOOP: "its symbolic links form a loop",
  ENAMETOOLONG: "its name is too long",
  EEXIST: "it already exists, and was not changed",
  EROFS: "its file system is read-only",
  EIO: "its disk reports an I/O error",
  ESTALE: "its network file system has lost it",
};

/**
 * Returns an error's code and details. Omits the code if there are no details: such an error is an unexpected one from
 * the daemon's other process.
 */
function codedOf(error: unknown): { code: string; detail: Facts } {
  const { code, detail = factsOfSystem(error) } = (error ?? {}) as { code?: unknown; detail?: unknown };
  if (typeof detail !== "object" || detail === null) return { code: "", detail: {} };
  return { code: String(code), detail };
}
