/** Tests the parts of `npm run testnet -- week` that decide whether it finds a fault, and how it reports one. */

import { linkSync, mkdtempSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, describe, expect, it, onTestFinished, vi } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { Bystanders } from "../../testnet/labs/week/bystanders.ts";
import {
  bytesOf,
  type Contents,
  differenceOf,
  soundStampOf,
  spoiltBytesOf,
  stampsOf,
  UNREADABLE,
} from "../../testnet/labs/week/contents.ts";
import { type Desk, followRemedies } from "../../testnet/labs/week/follower.ts";
import { History, includes } from "../../testnet/labs/week/history.ts";
import { checkBases, checkLayersIn, makeChain } from "../../testnet/labs/week/layers.ts";
import { remediesIn } from "../../testnet/labs/week/remedies.ts";
import { readImage, statesIn } from "../../testnet/labs/week/saved-files.ts";
import { shrink } from "../../testnet/labs/week/shrink.ts";
import { lineOf, parseSteps } from "../../testnet/labs/week/steps.ts";

function root(...stamps: number[]): Contents {
  return new Map([["root", Uint32Array.from(stamps)]]);
}

afterEach(() => void vi.useRealTimers());

it("takes a file that a running backup has claimed for no disk of the last state", () => {
  const vbds = [{ name: "root", file: "root.raw" }];
  const list = { point: "p", takenAt: "t", vbds: [...vbds, { file: "data.raw" }] };
  expect(statesIn(JSON.stringify(list))).toEqual([{ point: "p", at: "t", vbds }]);
});

describe("the contents of disks", () => {
  it("notices one changed byte anywhere in a block, and a short block", () => {
    const stamps = Uint32Array.of(0, 7, 8);
    expect(stampsOf(bytesOf(stamps))).toEqual(stamps);
    for (const offset of [0, 3, 4, BLOCK_SIZE_BYTES - 1, BLOCK_SIZE_BYTES, 3 * BLOCK_SIZE_BYTES - 1]) {
      const image = bytesOf(stamps);
      image[offset]! ^= 0x80;
      expect(stampsOf(image), `byte ${offset}`).not.toEqual(stamps);
    }
    expect(stampsOf(bytesOf(stamps).subarray(0, -1))).not.toEqual(stamps);
  });

  it("counts added disks and added blocks as equal only if they are empty", () => {
    expect(differenceOf(new Map([...root(1, 0), ["data", new Uint32Array(4)]]), root(1))).toBeUndefined();
    expect(differenceOf(root(1), root(1, 2))).toBe("block 1 of root has zeroes, not stamp 2");
    expect(differenceOf(new Map(), root(1))).toBe("block 0 of root has zeroes, not stamp 1");
  });

  it("tells a spoilt block from the sound one, and accepts it only in that one's place", () => {
    const [spoilt] = stampsOf(spoiltBytesOf(7));
    expect([spoilt === 7, soundStampOf(spoilt!)]).toEqual([false, 7]);
    expect(differenceOf(root(spoilt!), root(7))).toBeUndefined();
    expect(differenceOf(root(spoilt!), root(8))).toBeDefined();
    expect(differenceOf(root(...stampsOf(spoiltBytesOf(7).fill(1, 9, 10))), root(7))).toContain("garbage");
  });
});

describe("a bystander", () => {
  const replace = (path: string): void => {
    writeFileSync(`${path}.new`, "data");
    renameSync(`${path}.new`, path);
  };

  it.each([
    ["is gone", (path: string) => rmSync(path)],
    ["was replaced", replace],
    ["was written to", (path: string) => writeFileSync(path, "date")],
  ])("that %s is noticed, unless its host was lost", (how, harm) => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-bystander-"));
    onTestFinished(() => rmSync(folder, { recursive: true }));
    const [path, bystanders] = [join(folder, "file"), new Bystanders()];
    writeFileSync(path, "data");
    bystanders.add("alpha", path);
    bystanders.check();
    harm(path);
    bystanders.forget("beta");
    expect(() => bystanders.check()).toThrow(how);
    bystanders.forget("alpha");
    bystanders.check();
  });
});

describe.runIf(["qemu-img", "qemu-io", "as", "ld"].every((tool) => isInstalled(tool)))(
  "a chain of images",
  () => {
    it("is read through all its files, and a changed or lost one is noticed", async () => {
      const folder = mkdtempSync(join(tmpdir(), "sojourn-chain-"));
      onTestFinished(() => rmSync(folder, { recursive: true }));
      const chain = await makeChain(join(folder, "images"));
      const [base, sha256] = [...chain.bases][0]!;
      expect(readImage(chain.overlay)).toEqual(chain.stamps);
      checkBases(chain);
      checkLayersIn(folder);

      const layer = join(folder, `sojourn-layer-${sha256}.raw`);
      linkSync(base, layer);
      checkLayersIn(folder);
      // Change the last byte of the boot sector's block.
      writeFileSync(layer, readFileSync(base).fill(1, BLOCK_SIZE_BYTES - 1, BLOCK_SIZE_BYTES));
      expect(readImage(chain.overlay)).not.toEqual(chain.stamps);
      expect(() => checkBases(chain)).toThrow("base.img has another SHA-256");
      expect(() => checkLayersIn(folder)).toThrow(".raw has another SHA-256");

      for (const path of [layer, join(folder, "images", "box.img")]) rmSync(path);
      expect(() => checkLayersIn(folder)).toThrow("names box.img, which is gone");
      expect(readImage(chain.overlay)).toEqual(Uint32Array.of(UNREADABLE));
    });
  },
);

describe("the history", () => {
  it("knows which state the disks had at a time, also after an adoption of an older one", () => {
    vi.useFakeTimers();
    const history = new History();
    const at = (second: number): string => new Date(second * 1000).toISOString();
    const [first, second] = [root(1, 0), root(1, 2)].map((contents, index) => {
      vi.setSystemTime((index + 1) * 10_000);
      history.wrote(contents, Date.now());
      return history.present;
    });
    vi.setSystemTime(30_000);
    history.continueFrom(first!, Date.now());
    history.wrote(root(3, 0), Date.now());

    expect(history.at(at(15))).toEqual([first]);
    expect(history.at(at(25))).toEqual([second]);
    expect([includes(history.present, first!), includes(history.present, second!)]).toEqual([true, false]);
    expect(() => history.expect("it", root(1, 0), history.at(at(25)))).toThrow("has the disks after write 1");
    expect(() => history.expect("it", root(3, 2), history.at(at(35)))).toThrow("never had");
  });

  it("lets a point be older than the replica's files, but not newer, if it was taken during a write", () => {
    vi.useFakeTimers({ now: 10_000 });
    const history = new History(root(1, 0));
    const before = history.present;
    history.wrote(root(1, 2), 9_000);
    const after = history.present;
    const [during, later] = [9_500, 20_000].map((ms) => new Date(ms).toISOString());

    expect(history.ofPoint(during!, after)).toEqual([before, after]);
    expect(history.ofPoint(during!, before)).toEqual([before]);
    expect(history.ofPoint(later!, after)).toEqual([after]);
  });
});

describe("remedies", () => {
  it.each([
    ["`sojourn start web` on gamma", ["gamma: sojourn start web"]],
    ["it is on beta; `sojourn start web` runs it", ["alpha: sojourn start web"]],
    ["on beta, `sojourn stop web` or `sojourn list`", ["beta: sojourn stop web", "beta: sojourn list"]],
    ["`sojourn list` on beta; `sojourn purge web` there", ["beta: sojourn list", "beta: sojourn purge web"]],
    ["`--adopt --reason TEXT` runs it here", ["alpha: sojourn recover web --adopt --reason TEXT"]],
    ["to give them up, add --drop-points", ["alpha: sojourn migrate web beta --drop-points"]],
    ["remedy: run this on gamma", ["gamma: sojourn migrate web beta"]],
    ["`timedatectl set-ntp true`; only then add --although-alive", []],
    ["remove the cause and run `sojourn migrate` again", []],
  ])("in %s", (text, lines) => {
    const context = { host: "alpha", name: "web", typed: ["sojourn", "migrate", "web", "beta"] };
    expect(remediesIn(text, context).map(lineOf)).toEqual(lines);
  });
});

describe("the follower of remedies", () => {
  const RESTORE = "beta: sojourn restore web --from usb --yes";
  const REVOKE = "beta: sojourn revoke alpha --force";
  const START = "beta: sojourn start web";
  const PROTECT = "beta: sojourn protect web --on gamma";
  const BACKUP = "beta: sojourn backup web --to usb";

  /** Follows the messages of a cluster that has lost alpha. `refusals` are commands that always fail, with their texts. */
  async function follow(refusals: Record<string, string> = {}, more: Partial<Desk> = {}): Promise<string[]> {
    const done: string[] = [];
    const status = (): string => {
      if (!done.includes(RESTORE)) return "`sojourn recover web` says more";
      if (!done.includes(START)) return "`sojourn start web` on beta";
      return "`sojourn status --mute web`, or `sojourn protect web --on HOST` on beta";
    };
    await followRemedies({
      name: "web",
      hosts: ["beta", "gamma"],
      backupFolder: "usb",
      patienceMs: 0,
      runsOn: () => (done.includes(START) ? "beta" : undefined),
      isReplicated: async () => done.includes(PROTECT),
      async type(step) {
        const line = lineOf(step);
        if (line in refusals) return { code: 1, text: refusals[line]! };
        if (/status$|show web$/.test(line)) return { code: 0, text: status() };
        if (line.endsWith("recover web"))
          return { code: 4, text: "`sojourn start web` on alpha, or `sojourn restore web --from FOLDER`" };
        if (line === RESTORE && !done.includes(REVOKE))
          return { code: 1, text: "`sojourn revoke alpha --force`" };
        done.push(line);
        return { code: 0, text: "" };
      },
      ...more,
    });
    return done;
  }

  it("follows advice and refusals until the VM runs, is replicated and is backed up", async () => {
    expect(await follow()).toEqual([REVOKE, RESTORE, START, PROTECT, BACKUP]);
  });

  it.each([
    ["names a host that is down", { [RESTORE]: "run this on alpha" }],
    ["stays after its remedy has worked", { [RESTORE]: "`sojourn revoke alpha --force`" }],
    ["leads back to the first one", { [REVOKE]: "`sojourn restore web --from FOLDER`" }],
    ["only ends the reminder", { [BACKUP]: "run it again, or `sojourn backup web --forget`" }],
  ])("fails if a refusal %s", async (_, refusals) => {
    await expect(follow(refusals)).rejects.toMatchObject({
      kind: "dead-end",
      message: expect.stringContaining(Object.values(refusals)[0]!),
    });
  });

  it("fails if a remedy exits with 0, and does not help", async () => {
    await expect(follow({}, { isReplicated: async () => false })).rejects.toThrow("web is not replicated");
  });
});

describe("a failure's list", () => {
  it("is read again with its indentation, comments and CRLF", () => {
    const steps = parseSteps(
      "\ufeff# why\r\n    owner: lose power\r\n\r\n    beta: remedy recover  # exit code 2\r\n",
    );
    expect(steps.map(lineOf)).toEqual(["owner: lose power", "beta: remedy recover"]);
    expect(() => parseSteps("sojourn stop web")).toThrow("HOST: COMMAND");
  });

  it.each([1, 4])("shrinks to the steps that the fault needs, with %i attempts at a time", async (atOnce) => {
    const needed = [2, 9, 10, 17];
    const attempt = async (steps: readonly number[]): Promise<readonly number[] | undefined> =>
      needed.every((step) => steps.includes(step)) ? steps : undefined;
    const steps = Array.from({ length: 20 }, (_, index) => index);
    expect(await shrink(steps, { attempt, atOnce, isTimeOver: () => false })).toEqual(needed);
    expect(await shrink(steps, { attempt, atOnce, isTimeOver: () => true })).toEqual(steps);
  });
});
