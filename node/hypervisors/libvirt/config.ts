/** The settings of a libvirt VM. They travel with the VM, so another host may have written them. */

import { z } from "zod";
import { Layers, parseSettings, Qcow2Names } from "../settings.ts";
import type { VolumeOptions } from "../volume-stores.ts";

const XML_MAX = 256 << 10;
/** Maximum size of a VM's snapshot records: half of the 1 MiB that all its settings together may have. */
export const SNAPSHOTS_BYTES_MAX = 512 << 10;
/** Maximum length of a packed file in the settings. UEFI variables with all Secure Boot keys take less than a third. */
export const PACKED_MAX = 160 << 10;

/** A file's bytes: gzip, then base64. */
const Packed = z.base64().max(PACKED_MAX).optional();

/** A VM's UEFI variables and TPM state (firmware-state.ts). A missing field means that the file did not exist. */
const FirmwareState = z.strictObject({ mark: z.string().max(64), nvram: Packed, tpm1: Packed, tpm2: Packed });
export type FirmwareState = z.infer<typeof FirmwareState>;

export const LibvirtConfig = z.strictObject({
  qcow2: Qcow2Names,
  layers: Layers,
  snapshots: z
    .array(z.strictObject({ xml: z.string().max(XML_MAX), isCurrent: z.boolean() }))
    .optional()
    .describe("the snapshots in its qcow2 images; read from libvirt before each move"),
  uuid: z
    .string()
    .regex(/^[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$/, "a UUID as libvirt writes it")
    .describe("the VM's UUID in libvirt"),
  xml: z
    .string()
    .max(XML_MAX)
    .default("")
    .describe("the running machine; read from libvirt before each move"),
  definition: z
    .string()
    .max(XML_MAX)
    .default("")
    .describe("the machine at the next start; read from libvirt before each move"),
  autostart: z.boolean().default(false).describe("whether libvirt starts the VM when its host boots"),
  state: FirmwareState.optional().describe("its UEFI variables and its TPM; read before each move"),
  media: z
    .record(z.string(), z.string().max(64))
    .optional()
    .describe("the fingerprints of the CDs in its drives, by their paths"),
});
export type LibvirtConfig = z.infer<typeof LibvirtConfig>;

/** Reads a VM's settings. Throws HYPERVISOR_BAD_SPEC. */
export function parseLibvirtConfig(text: string): LibvirtConfig {
  return parseSettings(text, LibvirtConfig);
}

/** Options from the host's own configuration. */
export type LibvirtHostOptions = VolumeOptions & {
  /** The folder with libvirt's sockets. */
  socketFolder: string;
  /** Where the disks of arriving VMs are created. libvirt's guests must be able to open files there. */
  imageFolder: string;
};
