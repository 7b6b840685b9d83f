import { expect, test } from "vitest";
import { parseQemuConfig } from "../../node/hypervisors/qemu/config.ts";
import { parseXenConfig } from "../../node/hypervisors/xen/config.ts";
import { parseGuestConfig } from "../../node/test-guest/config.ts";
import { travellingConfig, unpacked } from "../../protocol/travelling-state.ts";
import { DOMAIN } from "./destination-story.ts";

test("the settings of a domain that is paused or off can be unpacked unchanged, and a host that cannot unpack them refuses them", () => {
  for (const state of ["suspended", "stopped", "crashed"] as const) {
    for (const config of ["", "{}", '{ "append": "a \\"b\\"" }']) {
      const wrapped = { ...DOMAIN, config: travellingConfig(state, config) };
      expect(unpacked(wrapped)).toEqual({ domain: { ...DOMAIN, config }, state });
      for (const parse of [parseQemuConfig, parseGuestConfig, parseXenConfig]) {
        expect(() => parse(wrapped.config)).toThrow(expect.objectContaining({ code: "HYPERVISOR_BAD_SPEC" }));
      }
    }
  }
  for (const config of ["", "{}", '{"paused":', '{"paused":true}', '{"stopped":1}']) {
    expect(unpacked({ ...DOMAIN, config })).toEqual({ domain: { ...DOMAIN, config }, state: "running" });
    expect(travellingConfig("running", config)).toBe(config);
  }
});
