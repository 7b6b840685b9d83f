import { expect, test } from "vitest";
import { METHODS } from "../../../node/contract/methods.ts";
import { traitsOf } from "../../../node/hypervisors/kinds.ts";
import { parseQemuConfig } from "../../../node/hypervisors/qemu/config.ts";
import { parseXenConfig } from "../../../node/hypervisors/xen/config.ts";

test.each(["00:16:3E:0A:00:01", "00-16-3e-0a-00-01", " 00:16:3e:0a:00:01 "])(
  "a network card's address may be written as %s",
  (mac) => {
    const plain = "00:16:3e:0a:00:01";
    const xen = JSON.stringify({ vifs: [{ mac, bridge: "br0" }] });
    const qemu = JSON.stringify({ nics: [{ mac, backend: { type: "user" } }], append: `"mac": "${mac}"` });
    expect(parseXenConfig(xen).vifs[0]?.mac).toBe(plain);
    expect(parseQemuConfig(qemu).nics[0]?.mac).toBe(plain);
    // `create` stores the plain form.
    const common = { name: "a", hypervisor: "xen", memoryBytes: 1, vbds: [] };
    const stored = (config: string): unknown =>
      JSON.parse(METHODS.create.params.parse({ ...common, config }).config);
    expect(stored(xen)).toEqual({ vifs: [{ mac: plain, bridge: "br0" }] });
    expect(stored(qemu)).toEqual({
      nics: [{ mac: plain, backend: { type: "user" } }],
      append: `"mac": "${mac}"`,
    });
  },
);

test("a Xen VM's settings are shown without its screen's password", () => {
  const { withoutSecrets } = traitsOf("xen");
  const shown = withoutSecrets(JSON.stringify({ cpus: 2, options: { vnc: 1, vncpasswd: "secret" } }));
  expect(JSON.parse(shown)).toEqual({ cpus: 2, options: { vnc: 1 } });
  expect(withoutSecrets("")).toBe("");
});

test.each<[settings: object, said: string]>([
  [{ options: { vnc: true } }, "options.vnc: must be 1 or 0"],
  [{ options: { boot: "C" } }, 'options.boot: must be a text such as "c" or "cd"'],
  [{ options: { vncdisplay: 5900 } }, "options.vncdisplay: must be 0 to 99"],
  [{ vdevs: ["vda"] }, 'vdevs.0: must be a text such as "xvda"'],
  [{ type: "PVH" }, 'type: must be "pvh", "hvm" or "pv"'],
  [{ cpus: "2" }, "cpus: must be 1 to 64"],
  [{ vcpus: 2 }, 'all: there is no field "vcpus": did you mean { "cpus": … }?'],
  [{ vifs: [{ mac: "00:16:3e" }] }, "vifs.0.mac: as 52:54:00:12:34:56"],
])("the settings %j of a Xen domain are refused, and the error says what to write", (settings, said) => {
  expect(() => parseXenConfig(JSON.stringify(settings))).toThrow(
    expect.objectContaining({ detail: expect.objectContaining({ reason: said }) }),
  );
});
