import { randomBytes } from "node:crypto";
import { fstatSync, writeFileSync } from "node:fs";
import { expect, it, onTestFinished } from "vitest";
import { XlMigrate } from "../../../../node/hypervisors/xen/xl-migrate.ts";
import { descriptorOf } from "../../../../node/system/descriptors.ts";
import { StandInXl } from "./stand-in-xl.ts";

const STREAM = randomBytes(2 << 20);

async function readWholeStream(hasPipe: boolean): Promise<{ xl: StandInXl; migrate: XlMigrate }> {
  const xl = new StandInXl(STREAM, { hasPipe });
  onTestFinished(() => xl.remove());
  const migrate = await XlMigrate.begin({ xl: xl.command, domid: 1, logPath: xl.logPath });
  let read = Buffer.alloc(0);
  for await (const bytes of migrate.pieces(() => true)) {
    read = Buffer.concat([read, bytes]);
    if (read.length >= STREAM.length) break;
  }
  expect(read.equals(STREAM)).toBe(true);
  return { xl, migrate };
}

it("xl's stream is read from xl's own pipe, and closing it ends an xl that has nothing more to write", async () => {
  const { xl, migrate } = await readWholeStream(true);
  expect(fstatSync(descriptorOf(migrate.stream)).isFIFO()).toBe(true);
  expect(xl.running()).toHaveLength(1);
  await migrate.abandon();
  expect(xl.running()).toEqual([]);
});

it("xl's stream is copied if its pipe cannot be opened", async () => {
  const { migrate } = await readWholeStream(false);
  await migrate.kill();
});

it.each([
  [true, 200_000],
  [false, 65_536],
])("with long pieces wanted (%s), a piece has %i bytes of those in the pipe", async (wantsLong, bytes) => {
  const xl = new StandInXl(Buffer.alloc(0));
  onTestFinished(() => xl.remove());
  const migrate = await XlMigrate.begin({ xl: xl.command, domid: 1, logPath: xl.logPath });
  const first = migrate.pieces(() => wantsLong).next();
  writeFileSync(`/proc/self/fd/${descriptorOf(migrate.stream)}`, STREAM.subarray(0, 200_000));
  expect(STREAM.subarray(0, bytes).equals((await first).value)).toBe(true);
  await migrate.kill();
});

it("an xl that fails at once has an empty stream", async () => {
  const migrate = await XlMigrate.begin({ xl: "false", domid: 1, logPath: "/dev/null" });
  await migrate.begun();
  expect(await migrate.stream.toArray()).toEqual([]);
  await migrate.abandon();
});
