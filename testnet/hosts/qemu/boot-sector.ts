/** Assembles guests that fit into a boot sector. It needs `as` and `ld`. */

import { execFileSync } from "node:child_process";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

/** Returns the sector's 512 bytes. `options` are further options for the assembler. */
export async function assembleSector(source: string, options: readonly string[] = []): Promise<Buffer> {
  const dir = await mkdtemp(join(tmpdir(), "sojourn-sector-"));
  try {
    const [object, sector] = [join(dir, "sector.o"), join(dir, "sector")];
    execFileSync("as", ["--32", ...options, "-o", object, source]);
    const link = ["-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary"];
    execFileSync("ld", [...link, "-o", sector, object], { stdio: "ignore" });
    return await readFile(sector);
  } finally {
    await rm(dir, { recursive: true, force: true });
  }
}
