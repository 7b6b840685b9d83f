/** Reads the cluster's files, which must be private to their owner. `replaceFile` writes such files. */

import { open } from "node:fs/promises";
import { z } from "zod";
import { NodeError } from "../../errors/errors.ts";

const OTHERS = 0o077;
/** Largest file that is read. A valid one is always smaller, because each of its parts has a limit. */
const FILE_SIZE_MAX = 64 << 20;

/**
 * Reads a file of JSON. Returns undefined when there is no such file. Throws CLUSTER_FILE_EXPOSED,
 * CLUSTER_FILE_CORRUPT.
 */
export async function readPrivate<T>(file: string, schema: z.ZodType<T>): Promise<T | undefined> {
  const handle = await open(file, "r").catch((error: NodeJS.ErrnoException) => {
    if (error.code === "ENOENT") return undefined;
    throw new NodeError("CLUSTER_FILE_CORRUPT", { file, reason: error.message }, { cause: error });
  });
  if (handle === undefined) return undefined;
  try {
    const { mode, size } = await handle.stat();
    if ((mode & OTHERS) !== 0) {
      throw new NodeError("CLUSTER_FILE_EXPOSED", {
        file,
        mode: (mode & 0o777).toString(8).padStart(4, "0"),
      });
    }
    if (size > FILE_SIZE_MAX)
      throw new NodeError("CLUSTER_FILE_CORRUPT", { file, reason: "the file is too large" });
    return parse(file, await handle.readFile("utf8"), schema);
  } finally {
    await handle.close();
  }
}

function parse<T>(file: string, text: string, schema: z.ZodType<T>): T {
  try {
    return schema.parse(JSON.parse(text));
  } catch (error) {
    // Leave out the error's text: it may quote secrets from the file.
    const reason =
      error instanceof z.ZodError
        ? `the field ${error.issues[0]?.path.join(".")} is invalid`
        : "the file is not JSON";
    throw new NodeError("CLUSTER_FILE_CORRUPT", { file, reason });
  }
}
