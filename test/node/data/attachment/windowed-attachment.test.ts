import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { createLog } from "../../../../node/system/log.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { VBD_BYTES } from "../../../contract/attachment.contract.ts";
import { DirectGuest } from "../../../simulation/points/direct-guest.ts";
import { AttachmentFolder } from "./attachment-folder.ts";

/** A guest whose switch to direct use can fail, before or after it has left the exports. */
class FailingGuest extends DirectGuest {
  fails: "before" | "after" | undefined;

  override async toNative(): Promise<void> {
    if (this.fails !== "before") await super.toNative();
    if (this.fails !== undefined) throw new Error("the switch failed");
  }

  async bypass(): Promise<Error | undefined> {
    return this.isDirect ? new Error("the guest has left") : undefined;
  }
}

test.each([
  { fails: "before", untrusted: undefined, blocks: 0 },
  { fails: "after", untrusted: "the guest has left", blocks: blockCountOf(VBD_BYTES) },
] as const)("a switch that fails $fails the guest has left the exports marks $blocks blocks", async (row) => {
  const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
  const folder = new AttachmentFolder(path);
  await folder.begin();
  const guest = new FailingGuest("kernel");
  const log = createLog({ level: "warn", sink: () => undefined });
  const attachment = await guest.attach({ ...folder.options(), log }, () => true);
  onTestFinished(async () => {
    await attachment.close();
    await folder.end();
    rmSync(path, { recursive: true });
  });
  await attachment.beginWindow();
  guest.fails = row.fails;
  await expect(attachment.endWindow()).rejects.toThrow("the switch failed");
  expect(attachment.untrusted()[0]).toBe(row.untrusted);
  expect(attachment.written()[0]!.population).toBe(row.blocks);
});
