/** Tests that the second monitor of an arriving QEMU leaves no trace in XML. real-libvirt.test.ts uses the monitor. */

import { expect, test } from "vitest";
import {
  withoutSecondMonitor,
  withSecondMonitor,
} from "../../../../node/hypervisors/libvirt/second-monitor.ts";

const XML = "<domain type='kvm'>\n  <name>web</name>\n</domain>\n";

test("the monitor is removed from a machine, and from each machine of a snapshot", () => {
  const running = withSecondMonitor(XML);
  expect(running).toContain("<qemu:commandline>");
  expect(withoutSecondMonitor(running)).toBe(XML);
  expect(withoutSecondMonitor(`<domainsnapshot>\n${running}${running}</domainsnapshot>`)).toBe(
    `<domainsnapshot>\n${XML}${XML}</domainsnapshot>`,
  );
});

test("a user's own arguments stay, so that they are still refused", () => {
  const own = "    <qemu:arg value='-usb'/>\n";
  const rest = withoutSecondMonitor(withSecondMonitor(XML).replace("  </qemu:commandline>", `${own}$&`));
  expect(rest).toContain(`  <qemu:commandline>\n${own}  </qemu:commandline>`);
  expect(rest).toContain("xmlns:qemu");
});
