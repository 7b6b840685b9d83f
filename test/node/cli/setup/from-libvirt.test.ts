import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { readLibvirtDomain } from "../../../../node/cli/setup/from-libvirt.ts";
import { Virsh } from "../../../../node/hypervisors/libvirt/virsh.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-virsh-"));
afterAll(() => rmSync(folder, { recursive: true }));

test("a mistyped domain of libvirt is refused, and the right name is suggested", async () => {
  const virsh = join(folder, "virsh");
  const script = `#!/bin/sh
case "$*" in
  *list*) printf 'web\\nshop\\n' ;;
  *) echo "error: failed to get domain 'wbe'" >&2; exit 1 ;;
esac
`;
  writeFileSync(virsh, script, { mode: 0o755 });
  await expect(readLibvirtDomain("wbe", undefined, new Virsh(virsh))).rejects.toThrow(
    'libvirt has no domain "wbe" on this host; did you mean "web"?',
  );
});

test("on a host without libvirt, the message says where to type the command", async () => {
  await expect(readLibvirtDomain("web", undefined, new Virsh(join(folder, "none")))).rejects.toThrow(
    "this host has no `virsh`",
  );
});
