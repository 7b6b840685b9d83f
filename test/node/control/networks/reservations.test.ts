/** Tests fixed addresses and forwarded ports, and that a host's record has room for them. */

import { expect, test } from "vitest";
import { RECORD_SIZE_MAX } from "../../../../node/control/cluster/signed-json.ts";
import { released, reserved } from "../../../../node/control/networks/reservation-edits.ts";
import { fitted } from "../../../../node/control/networks/signed-record.ts";
import { fixedLeasesOf } from "../../../../protocol/networks/reservations.ts";
import { LAB, OFFICE, viewOf } from "./parts.ts";

const http = { protocol: "tcp", port: 80, toPort: 80 } as const;
const db = { name: "db", mac: "02", address: "10.77.0.2", ports: [http], atMs: 8e15 };
const guests = [
  { name: "web", mac: "01", isRunning: true, address: "10.77.0.50" },
  { name: "new", mac: "03", isRunning: false },
];
const network = viewOf(LAB, { a: { guests }, b: { reservations: [db] } });
const reserve = (name: string, wish = {}, view = network) =>
  reserved(view, { name, host: "a", ...wish }, [view]);

test("a VM keeps the address that it has, or gets the first free one", () => {
  expect([reserve("web").address, reserve("new").address]).toEqual(["10.77.0.50", "10.77.0.3"]);
});

test("an address or a port that the VM cannot have is refused", () => {
  expect(() => reserve("new", { ip: "10.77.0.50" })).toThrow("web has 10.77.0.50");
  expect(() => reserve("new", { ip: "10.77.0.2" })).toThrow("db has 10.77.0.2");
  for (const ip of ["10.77.0.1", "10.77.0.255", "10.78.0.5"])
    expect(() => reserve("new", { ip })).toThrow("cannot have");
  expect(() => reserve("web", { ports: [http] })).toThrow("port 80/tcp is forwarded to db");
  expect(() => reserve("shop")).toThrow("shop has no card");
  expect(() => reserve("web", {}, viewOf(OFFICE, { a: { guests } }))).toThrow("has no gateway");
});

test("a release wins over the record of a host whose clock is ahead, also after the VM is gone", () => {
  const after = (wish: object) => {
    const reservations = [released(network, { name: "db", host: undefined, ...wish })];
    return fixedLeasesOf(viewOf(LAB, { a: { reservations }, b: { reservations: [db] } }));
  };
  expect(after({})).toEqual([]);
  expect(after({ ports: [http] })).toMatchObject([{ address: db.address, ports: [] }]);
});

test("after a partition the older reservation keeps its address and its port", () => {
  const later = [
    { ...db, mac: "04" },
    { ...db, mac: "05", address: "10.77.0.9" },
  ];
  const both = viewOf(LAB, { a: { reservations: later }, b: { reservations: [{ ...db, atMs: 1 }] } });
  expect(fixedLeasesOf(both)).toMatchObject([
    { mac: "02", ports: [http] },
    { mac: "05", ports: [] },
  ]);
});

test("no port is forwarded to an address outside the network", () => {
  const reservations = ["192.168.1.99", "10.77.0.1"].map((address) => ({ ...db, mac: address, address }));
  expect(fixedLeasesOf(viewOf(LAB, { b: { reservations } }))).toEqual([]);
});

test("a record with too many guests loses the last ones, and no reservation", () => {
  const many = Array.from({ length: 3000 }, (_, index) => ({ ...guests[0]!, name: `vm${index}` }));
  const { parts } = fitted({ parts: viewOf(LAB, { a: { guests: many, reservations: [db] } }).parts });
  expect(JSON.stringify(parts).length).toBeLessThan(RECORD_SIZE_MAX);
  expect(parts[0]!.guests!.slice(0, 500)).toEqual(many.slice(0, 500));
  expect(parts[0]!.reservations).toEqual([db]);
});
