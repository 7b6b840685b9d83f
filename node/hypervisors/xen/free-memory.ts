/** Reads from `xl info` how much memory a new VM can have. */

/**
 * Returns the free memory. Undefined if the size of dom0 is not fixed, because xl can then also take memory from
 * dom0.
 */
export function freeMemoryOf(info: string): number | undefined {
  const isFixed = /^xen_commandline\s*:.*\bdom0_mem=\S/m.test(info);
  const [, mebibytes] = /^free_memory\s*:\s*(\d+)/m.exec(info) ?? [];
  return isFixed && mebibytes !== undefined ? Number(mebibytes) * 2 ** 20 : undefined;
}
