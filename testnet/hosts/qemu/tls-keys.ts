/**
 * TLS for the programs that Sojourn is compared with: QEMU, nbdkit and their clients. They get certificates, because GnuTLS
 * encrypts with ChaCha20 if it is given a pre-shared key, which is several times slower than AES.
 */

import { execFile } from "node:child_process";
import { mkdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";

/** The names under which QEMU's commands refer to the keys. */
export const SERVER_KEY = "tls-server";
export const CLIENT_KEY = "tls-client";

/** The address in the server's certificate. */
export const TLS_HOST = "127.0.0.1";
/** Sojourn's cipher. The peers may use no other, so a result that names it is true. */
export const CIPHER = "AES-128-GCM";
const PRIORITY = `NORMAL:-CIPHER-ALL:+${CIPHER}`;

/** Returns the arguments for a QEMU process that can be either end of the connection. Creates `folder`. */
export async function tlsArguments(folder: string): Promise<string[]> {
  await makeCertificates(folder);
  return ["-object", qemuCredentials(folder, "server"), "-object", qemuCredentials(folder, "client")];
}

/** Returns the value of `-object` for one end. */
export function qemuCredentials(folder: string, end: "server" | "client"): string {
  const id = end === "server" ? SERVER_KEY : CLIENT_KEY;
  return `tls-creds-x509,id=${id},dir=${folder},endpoint=${end},priority=${PRIORITY}`;
}

/** Returns an environment that limits a program of GnuTLS to `CIPHER`, for programs without such an option. */
export async function cipherEnvironment(folder: string): Promise<NodeJS.ProcessEnv> {
  const path = join(folder, "gnutls.config");
  const others = [
    "AES-256-GCM",
    "CHACHA20-POLY1305",
    "AES-128-CCM",
    "AES-256-CCM",
    "AES-128-CBC",
    "AES-256-CBC",
  ];
  await writeFile(path, `[overrides]\n${others.map((name) => `tls-disabled-cipher = ${name}\n`).join("")}`);
  return { ...process.env, GNUTLS_SYSTEM_PRIORITY_FILE: path, GNUTLS_SYSTEM_PRIORITY_FAIL_ON_INVALID: "1" };
}

/** Creates `folder` with certificates of an authority, a server and a client, under the names that QEMU and nbdkit expect. */
export async function makeCertificates(folder: string): Promise<void> {
  await mkdir(folder, { recursive: true });
  const make = (name: string, extensions: readonly string[], signer: readonly string[]): Promise<unknown> => {
    const key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];
    const files = ["-keyout", `${name}-key.pem`, "-out", `${name}-cert.pem`];
    const contents = ["-subj", `/CN=${name}`, ...extensions.flatMap((extension) => ["-addext", extension])];
    const args = ["req", "-x509", "-config", "/dev/null", ...key, ...files, ...contents, ...signer];
    return promisify(execFile)("openssl", args, { cwd: folder });
  };
  // Without this file, each QEMU that may be a server searches for a prime when it starts.
  const group = ["-algorithm", "DH", "-pkeyopt", "group:ffdhe2048", "-out", "dh-params.pem"];
  await promisify(execFile)("openssl", ["genpkey", "-genparam", ...group], { cwd: folder });
  await make("ca", ["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign"], []);
  for (const end of ["server", "client"]) {
    const extensions = [
      "basicConstraints=CA:FALSE",
      `extendedKeyUsage=${end}Auth`,
      `subjectAltName=IP:${TLS_HOST}`,
    ];
    await make(end, extensions, ["-CA", "ca-cert.pem", "-CAkey", "ca-key.pem"]);
  }
}
