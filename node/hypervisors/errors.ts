/** Failures that a hypervisor's caller must expect. Match on `code`, never on the text. */

import { CodedError } from "../../protocol/errors.ts";

export type HypervisorErrorDetail =
  /** The VM already has a process. */
  | { code: "HYPERVISOR_DOMAIN_EXISTS"; domain: string }
  /** No process of this VM can be reached. */
  | { code: "HYPERVISOR_NO_SUCH_DOMAIN"; domain: string }
  /** The VM's state does not allow the operation. */
  | { code: "HYPERVISOR_BAD_STATE"; operation: string; state: string }
  /** The specification cannot be met: its id, memory, disks or settings. */
  | { code: "HYPERVISOR_BAD_SPEC"; field: string; reason: string }
  /** The running VM cannot migrate, because no other host could continue it. */
  | { code: "HYPERVISOR_IMMOVABLE"; reason: string; remedy: string }
  /** The received stream is not a complete state of this VM. */
  | { code: "HYPERVISOR_BAD_STREAM"; reason: string }
  /** The guest was asked to shut down, and still runs. */
  | { code: "HYPERVISOR_SHUTDOWN_IGNORED"; reason: string }
  /** The VM's process ended or did not start. */
  | { code: "HYPERVISOR_PROCESS_FAILED"; reason: string };

export class HypervisorError extends CodedError<HypervisorErrorDetail> {
  constructor(detail: HypervisorErrorDetail, options?: ErrorOptions) {
    super(detail, sentenceOf(detail), options);
    this.name = "HypervisorError";
  }
}

function sentenceOf(detail: HypervisorErrorDetail): string {
  switch (detail.code) {
    case "HYPERVISOR_DOMAIN_EXISTS":
      return `the VM ${detail.domain} runs already`;
    case "HYPERVISOR_NO_SUCH_DOMAIN":
      return `the VM ${detail.domain} does not run`;
    case "HYPERVISOR_BAD_STATE":
      return `${detail.operation} is not possible while the VM is ${detail.state}`;
    case "HYPERVISOR_BAD_SPEC":
      return `the VM's ${detail.field} cannot be used: ${detail.reason}`;
    case "HYPERVISOR_IMMOVABLE":
      return `${detail.reason}; ${detail.remedy}`;
    case "HYPERVISOR_BAD_STREAM":
      return `the VM's memory cannot be loaded: ${detail.reason}`;
    case "HYPERVISOR_SHUTDOWN_IGNORED":
    case "HYPERVISOR_PROCESS_FAILED":
      return detail.reason;
  }
}

export function badStream(reason: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_BAD_STREAM", reason });
}

export function badSpec(field: string, reason: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_BAD_SPEC", field, reason });
}

export function badState(operation: string, state: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_BAD_STATE", operation, state });
}

export function immovable(reason: string, remedy: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
}

export function processFailed(reason: string, cause?: unknown): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause });
}
