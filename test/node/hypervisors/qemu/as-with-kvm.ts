/**
 * Makes an old QEMU claim that it uses KVM. Sojourn refuses a QEMU before 9.0 without KVM, which corrupts the memory that a
 * guest writes during a migration. So on a machine without KVM, only such a QEMU can be tested, with a guest that writes
 * nothing.
 */

import { execFileSync } from "node:child_process";
import { chmodSync, mkdtempSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const NAME = "qemu-system-x86_64";

/** Changes the answer to QMP's `query-kvm` on its way into the socket. The new text is as long as the old one. */
const LIBRARY = String.raw`
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/socket.h>

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
  static const char said[] = "{\"enabled\": false, \"present\"", meant[] = "{\"enabled\": true , \"present\"";
  ssize_t (*next)(int, const struct msghdr *, int) = dlsym(RTLD_NEXT, "sendmsg");
  const struct iovec *piece = message->msg_iov;
  if (message->msg_iovlen == 1 && piece->iov_len < 200) {
    char *found = memmem(piece->iov_base, piece->iov_len, said, sizeof said - 1);
    if (found) memcpy(found, meant, sizeof meant - 1);
  }
  return next(fd, message, flags);
}
`;

/** Returns a new folder whose `qemu-system-x86_64` runs the installed one so. Needs `cc`. The caller removes the folder. */
export function qemuAsWithKvm(): { folder: string; executable: string } {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-as-with-kvm-"));
  // A sandboxed QEMU runs as another user.
  chmodSync(folder, 0o755);
  const [library, executable] = [join(folder, "as-with-kvm.so"), join(folder, NAME)];
  execFileSync("cc", ["-shared", "-fPIC", "-o", library, "-x", "c", "-"], { input: LIBRARY });
  const installed = execFileSync("sh", ["-c", `command -v ${NAME}`], { encoding: "utf8" }).trim();
  writeFileSync(executable, `#!/bin/sh\nLD_PRELOAD='${library}' exec '${installed}' "$@"\n`);
  for (const path of [library, executable]) chmodSync(path, 0o755);
  return { folder, executable };
}
