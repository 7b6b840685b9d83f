import { chmodSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { unappliedVlans } from "../../../../node/hypervisors/xen/vlan-scripts.ts";

const withCard = (card: object) =>
  parseXenConfig(JSON.stringify({ vifs: [{ mac: "00:16:3e:00:00:01", ...card }] }));

test("a card's VLAN is refused until a hook of the host applies it", () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-scripts-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  writeFileSync(join(folder, "vif-bridge"), 'add_to_bridge "$bridge" "$dev"\n');
  expect(unappliedVlans(withCard({}), folder)).toEqual([]);
  expect(unappliedVlans(withCard({ vlan: "20" }), folder)).toEqual([
    expect.stringContaining("ignore vlan=20"),
  ]);
  mkdirSync(join(folder, "vif-post.d"));
  writeFileSync(join(folder, "vif-post.d", "own.hook"), 'bridge vlan add dev "$dev" vid 20\n');
  expect(unappliedVlans(withCard({ vlan: "20" }), folder)).toHaveLength(1);
  chmodSync(join(folder, "vif-post.d", "own.hook"), 0o755);
  expect(unappliedVlans(withCard({ vlan: "20" }), folder)).toEqual([]);
});
