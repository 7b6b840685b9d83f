import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { examineVirtualHost } from "../../../../node/cli/doctor/host.ts";
import { writeMark } from "../../../../node/hypervisors/marks.ts";

it.each([
  { isGuarded: true, kind: "kvm\n", xen: "", warns: true },
  { isGuarded: false, kind: "kvm\n", xen: "", warns: false },
  { isGuarded: true, kind: undefined, xen: "", warns: false },
  { isGuarded: true, kind: "xen\n", xen: "", warns: true },
  { isGuarded: true, kind: "xen\n", xen: "control_d\n", warns: false },
  { isGuarded: true, kind: "qemu\n", xen: "control_d\n", warns: true },
])("`doctor` warns of guarded domains on a virtual machine: %j", async ({ isGuarded, kind, xen, warns }) => {
  const root = await mkdtemp(join(tmpdir(), "sojourn-virtual-"));
  onTestFinished(() => rm(root, { recursive: true }));
  await mkdir(join(root, "proc/xen"), { recursive: true });
  await writeFile(join(root, "proc/xen/capabilities"), xen);
  if (isGuarded) await writeMark(root, "6f9619ff-8b86-4d01-b42d-00c04fc964ff", { hypervisor: "qemu" });
  const found = await examineVirtualHost(root, { run: async () => kind, root });
  expect(found.map(({ state }) => state)).toEqual(warns ? ["limited"] : []);
});
