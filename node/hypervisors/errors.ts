/** Failures that a hypervisor's caller must expect. Match on `code`, never on the text. */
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
  /** The VM's process ended or did not start. */
  | { code: "HYPERVISOR_PROCESS_FAILED"; reason: string };

export type HypervisorErrorCode = HypervisorErrorDetail["code"];

export class HypervisorError extends Error {
  readonly code: HypervisorErrorCode;
  readonly detail: HypervisorErrorDetail;

  constructor(detail: HypervisorErrorDetail, options?: ErrorOptions) {
    const { code, ...fields } = detail;
    super(`${code} ${JSON.stringify(fields)}`, options);
    this.name = "HypervisorError";
    this.code = code;
    this.detail = detail;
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
