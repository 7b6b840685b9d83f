/** Tests what Sojourn understands of `/etc/default/sojourn`, as people save it. */

import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { examineSettings } from "../../../../node/cli/doctor/service.ts";
import { readServiceSettings } from "../../../../node/cli/setup/service-settings.ts";

let root: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sojourn-settings-"));
  mkdirSync(join(root, "etc/default"), { recursive: true });
});
afterEach(() => rmSync(root, { recursive: true }));

function save(content: string | Buffer): void {
  writeFileSync(join(root, "etc/default/sojourn"), content);
}

test("a host without `/etc/default/sojourn` shuts its domains down", async () => {
  expect(await readServiceSettings(root)).toEqual({ moves: false, slips: [] });
  expect(await examineSettings(root)).toEqual([]);
});

test.each([
  ['# On the way out\nDRAIN_OPTIONS="--to beta"\n', true],
  ["DRAIN_OPTIONS=--to beta\r\nUNDRAIN_OPTIONS=\r\n", true],
  ["DRAIN_OPTIONS='--nearest'", true],
  ['; moves nothing\nDRAIN_OPTIONS=""\nUNDRAIN_OPTIONS="--crashed"\nSOJOURN_DATA=/srv\n', false],
])("a correct `/etc/default/sojourn` is understood: %j", async (content, moves) => {
  save(content);
  expect(await readServiceSettings(root)).toEqual({ moves, slips: [] });
});

const TO_BETA = 'write DRAIN_OPTIONS="--to beta"';

test.each([
  ["export", 'export DRAIN_OPTIONS="--to beta"\n', "systemd ignores it", TO_BETA],
  ["a byte-order mark", '\uFEFFDRAIN_OPTIONS="--to beta"\n', "invisible character", TO_BETA],
  ["a colon", 'DRAIN_OPTIONS: "--to beta"\n', "systemd ignores it", TO_BETA],
  ["small letters", 'drain_options="--to beta"\n', "Sojourn has no setting drain_options", TO_BETA],
  ["curly quotes", "DRAIN_OPTIONS=“--to beta”\n", "gets `“--to beta”` and cannot use it", TO_BETA],
  ["a comment behind", 'DRAIN_OPTIONS="--to beta"   # all\n', "gets `--to beta# all` and", "own line"],
  ["a host alone", "DRAIN_OPTIONS=beta\n", "gets `beta` and cannot use it", TO_BETA],
  ["no last quote", 'DRAIN_OPTIONS="--to beta\nUNDRAIN_OPTIONS=\n', "cannot use it", TO_BETA],
  ["an en dash", 'DRAIN_OPTIONS="–to beta"\n', "cannot use it", TO_BETA],
  ["a non-breaking space", 'DRAIN_OPTIONS="--to\u00A0beta"\n', "invisible character", TO_BETA],
  ["two ways", 'DRAIN_OPTIONS="--nearest --to beta"\n', "cannot use it", "`sojourn drain --help`"],
  [
    "another comment",
    "UNDRAIN_OPTIONS=--crashed # all\n",
    "`sojourn undrain` gets `--crashed # all`",
    "own line",
  ],
])(
  "`doctor` names a line of `/etc/default/sojourn` with %s, and the right one",
  async (_what, content, found, remedy) => {
    save(`# The first line\n${content}`);
    const isFirst = content.startsWith("\uFEFF");
    if (isFirst) save(content);
    const findings = await examineSettings(root);
    expect(findings).toHaveLength(1);
    const [{ costs, ...finding }] = findings as [(typeof findings)[0]];
    expect(finding.found).toContain(
      `/etc/default/sojourn, line ${isFirst ? 1 : 2}: ${content.trim().split("\n")[0]}: `,
    );
    expect(finding.found).toContain(found);
    expect(finding.remedy).toContain(remedy === "own line" ? "and the comment on a line of its own" : remedy);
    expect(costs).toMatch(/ends its VMs instead of moving them|may start other VMs/);
  },
);

test("`doctor` says that systemd reads nothing of `/etc/default/sojourn` in another encoding", async () => {
  save(Buffer.from('# für beta\nDRAIN_OPTIONS="--to beta"\n', "latin1"));
  expect(await examineSettings(root)).toEqual([
    expect.objectContaining({ remedy: "save /etc/default/sojourn as UTF-8" }),
  ]);
});
