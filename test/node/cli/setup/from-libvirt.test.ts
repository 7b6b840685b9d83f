import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { readLibvirtDomain } from "../../../../node/cli/setup/from-libvirt.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { RecordedHost } from "../../hypervisors/libvirt/recorded-host.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-libvirt-"));
const host = new RecordedHost(folder, "9.0", join(folder, "images"));
host.makeImages();
afterAll(() => rmSync(folder, { recursive: true }));

test("a mistyped domain of libvirt is refused, and the right name is suggested", async () => {
  await expect(readLibvirtDomain("wbe", undefined, host.libvirt)).rejects.toThrow(
    'libvirt has no VM "wbe" on this host; did you mean "web"?',
  );
});

test("a domain is found by its name or its UUID", async () => {
  const uuid = host.answer("list").slice(0, 36);
  host.put("answers/dumpxml", host.answer("dumpxml--migratable"));
  for (const text of ["web", uuid.toUpperCase()])
    expect(await readLibvirtDomain(text, undefined, host.libvirt)).toMatchObject({
      name: "web",
      config: expect.stringContaining(uuid),
    });
});

test("a domain does not get the name of another one of libvirt", async () => {
  const list = host.answer("list");
  host.put("answers/list", `${list.trimEnd()}\n11111111-289d-4640-813c-98c76c2096a4 dns1\n`);
  await expect(readLibvirtDomain("web", "dns1", host.libvirt)).rejects.toThrow(
    "libvirt has another VM called dns1",
  );
  for (const name of ["web", "shop"])
    expect(await readLibvirtDomain("web", name, host.libvirt)).toMatchObject({ name });
  host.put("answers/list", list);
});

test("on a host without libvirt, the message says where to type the command", async () => {
  await expect(readLibvirtDomain("web", undefined, new Libvirt(join(folder, "none")))).rejects.toThrow(
    /^libvirt does not run on this host.*type this on the host where libvirt runs the VM/,
  );
});

test("a disk that Sojourn cannot save does not keep a domain from being registered", async () => {
  const disk = `<disk type='network' device='disk'><source protocol='rbd' name='a/b'/><target dev='vdz'/></disk>`;
  host.put("answers/list", host.answer("list").split("\n")[0]!);
  host.put("answers/dumpxml", host.answer("dumpxml--migratable"));
  const { vbds } = await readLibvirtDomain("web", undefined, host.libvirt);
  host.change("dumpxml", (xml) => xml.replace("</devices>", `${disk}$&`));
  expect(await readLibvirtDomain("web", undefined, host.libvirt)).toMatchObject({ vbds });
});
