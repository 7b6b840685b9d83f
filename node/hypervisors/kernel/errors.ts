/** The kernel refused or failed an operation on a block device. */
export class DeviceError extends Error {
  readonly code = "DEVICE_FAILED";
  readonly detail: { reason: string };

  constructor(reason: string, options?: ErrorOptions) {
    super(reason, options);
    this.name = "DeviceError";
    this.detail = { reason };
  }
}
