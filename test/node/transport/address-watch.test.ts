/** Tests what a network does when this host gets other addresses. */

import { expect, test } from "vitest";
import { AddressWatch } from "../../../node/transport/address-watch.ts";

test("a connection ends when its address is gone for good; the new addresses are reported once", () => {
  let present = new Set(["127.0.0.1", "10.0.0.2", "10.8.0.9"]);
  const told: (readonly string[])[] = [];
  const ended: string[] = [];
  const connections = [undefined, "127.0.0.5", ...present].map((localIp) => ({
    localIp,
    abort: (error: Error) => ended.push(error.message),
  }));
  const watch = new AddressWatch({
    addresses: () => [...present],
    connections: () => connections,
    onChange: (addresses) => told.push(addresses),
    present: () => present,
  });
  watch.start();
  // A renewal of DHCP removes the address for a moment.
  present = new Set(["127.0.0.1", "10.8.0.9"]);
  watch.check();
  present = new Set(["127.0.0.1", "10.0.0.2", "10.8.0.9"]);
  watch.check();
  watch.check();
  expect({ ended, told: told.length }).toEqual({ ended: [], told: 2 });
  present = new Set(["127.0.0.1", "10.0.0.3", "10.8.0.9"]);
  for (let look = 0; look < 3; look++) watch.check();
  watch.stop();
  expect(ended).toEqual(["this host no longer has the address 10.0.0.2"]);
  expect(told.slice(2)).toEqual([["127.0.0.1", "10.0.0.3", "10.8.0.9"]]);
});
