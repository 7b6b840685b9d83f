/**
 * Reads the settings of a VM that are meant for its hypervisor. They are JSON text that travels with the VM, so another
 * host may have written them.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { LAYERS_MAX } from "../../protocol/layers.ts";
import { NAME_LENGTH_MAX, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../protocol/limits.ts";
import { plainMac } from "../system/mac-address.ts";
import { mistakes } from "./allowed-values.ts";
import { badSpec, HypervisorError } from "./errors.ts";

export const CPUS_MAX = 64;
export const NICS_MAX = 8;
export const TEXT_MAX = 4096;

/** A value for the hypervisor's arguments or configuration. It must not be able to inject another option. */
export const Word = z
  .string()
  .max(200)
  .regex(/^[\w.:/+-]+$/, 'letters, digits and "._:/+-" only');

/** A network card's address. Capitals and dashes are converted to lower case and colons. */
export const MacAddress = z
  .string()
  .overwrite(plainMac)
  .regex(/^[0-9a-f]{2}(?::[0-9a-f]{2}){5}$/, "as 52:54:00:12:34:56");

/** The names of the disks that are qcow2 images: see `protocol/qcow2-names.ts`. */
export const Qcow2Names = z
  .array(z.string().max(NAME_LENGTH_MAX))
  .max(VBDS_MAX)
  .optional()
  .describe("the disks that are qcow2 images; `create` and `set` fill this in");

const Layer = {
  sha256: z.string().regex(/^[0-9a-f]{64}$/, "64 hexadecimal digits"),
  sizeBytes: z.int().min(0).max(VBD_SIZE_BYTES_MAX),
};

/** The VM's base images, CDs and kernels: see `protocol/layers.ts`. */
export const Layers = z
  .array(
    z.union([
      z.strictObject({ disk: z.string().max(NAME_LENGTH_MAX), ...Layer, format: z.enum(["raw", "qcow2"]) }),
      z.strictObject({ file: z.string().max(TEXT_MAX), ...Layer, format: z.literal("raw") }),
    ]),
  )
  .max(LAYERS_MAX)
  .optional()
  .describe("the read-only files that travel with the VM, by their SHA-256; Sojourn fills this in");

/** A file in this host's kernel folder. A peer must not be able to name any other file. */
export const KernelName = z
  .string()
  .max(200)
  .regex(/^\w[\w.+-]*$/, "the name of a file in the host's folder of kernels");

/** The path of a kernel or initrd on this host. Throws `HYPERVISOR_BAD_SPEC` if it does not exist. */
export function kernelFile(name: string, { kernelFolder }: { kernelFolder: string }): string {
  const path = join(kernelFolder, name);
  if (existsSync(path)) return path;
  throw badSpec("config", `there is no ${path}; put the VM's kernel and initrd there`);
}

/**
 * Parses `text`, the settings of a VM, with the schema of its hypervisor. If the text is empty, all settings have their
 * defaults. Throws `HYPERVISOR_BAD_SPEC`.
 */
export function parseSettings<T>(text: string, schema: z.ZodType<T>): T {
  let value: unknown;
  try {
    value = text.trim() === "" ? {} : JSON.parse(text);
  } catch (cause) {
    throw new HypervisorError(
      { code: "HYPERVISOR_BAD_SPEC", field: "config", reason: "the text is not JSON" },
      { cause },
    );
  }
  const parsed = schema.safeParse(value);
  if (parsed.success) return parsed.data;
  const issues = mistakes(schema, parsed.error).map(
    ({ path, text }) => `${path.join(".") || "all"}: ${text}`,
  );
  throw badSpec("config", issues.join("; "));
}
