/** Reads the certificate and the key of the HTTP server, and reads them again when their files change. */

import { unwatchFile, watchFile } from "node:fs";
import { createSecureContext } from "node:tls";
import { NodeError } from "../../errors/errors.ts";
import { readSmallFile } from "../../system/handed-text.ts";
import type { Log } from "../../system/log.ts";

export type KeyPair = { cert: Buffer; key: Buffer };

const POLL_EVERY_MS = 60_000;

/**
 * Reads both files and calls `use` with their contents, now and after each change. Throws FILE_UNUSABLE. If changed
 * files do not fit together, logs that, and the server keeps the certificate that it has. Returns a function that
 * stops watching the files.
 */
export function watchedKeyPair(
  { certificate, key }: { certificate: string; key: string },
  { log, use }: { log: Log; use(pair: KeyPair): void },
): () => void {
  const read = (): void => {
    try {
      const pair = { cert: readSmallFile(certificate), key: readSmallFile(key) };
      createSecureContext(pair);
      use(pair);
    } catch (cause) {
      const reason = `it is not a certificate that matches the key in ${key} (${(cause as Error).message})`;
      const remedy = "correct http.tls in config.json";
      throw new NodeError("FILE_UNUSABLE", { path: certificate, reason, remedy }, { cause });
    }
  };
  read();
  const again = (): void => {
    try {
      read();
      log.info("HTTP uses the new certificate", { certificate });
    } catch (error) {
      log.error("the new TLS certificate cannot be used, so HTTP keeps the previous one", { error });
    }
  };
  const files = [certificate, key];
  for (const file of files) watchFile(file, { interval: POLL_EVERY_MS, persistent: false }, again);
  return () => {
    for (const file of files) unwatchFile(file, again);
  };
}
