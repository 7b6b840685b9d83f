import { existsSync, mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { placeConfig, removeConfig } from "../../../../node/hypervisors/xen/config-file.ts";

const SPEC = { id: "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11", name: "web" };
const TEXT = `name = "web"\nuuid = "${SPEC.id}"\n`;

let root: string;
let place: { folder: string; spec: typeof SPEC };
let path: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sojourn-config-"));
  place = { folder: join(root, "sojourn"), spec: SPEC };
  path = join(root, "sojourn", "web.cfg");
});
afterEach(() => rmSync(root, { recursive: true }));

describe("in the host's folder of xl configurations", () => {
  it("a domain's xl configuration warns against starting it with xl, and is removed with the domain", () => {
    expect(placeConfig(place, TEXT)).toBe(true);
    expect(statSync(join(place.folder, "web.cfg")).mode & 0o777).toBe(0o600);
    expect(readFileSync(path, "utf8")).toContain("`sojourn start web`, and neither xl create nor xl migrate");
    expect(readFileSync(path, "utf8").endsWith(TEXT)).toBe(true);
    removeConfig(place);
    removeConfig(place);
    expect(existsSync(path)).toBe(false);
  });

  it("a domain's xl configuration replaces an older one that Sojourn has written", () => {
    placeConfig(place, TEXT);
    expect(placeConfig(place, `${TEXT}vcpus = 2\n`)).toBe(true);
    expect(readFileSync(path, "utf8")).toContain("vcpus = 2");
  });

  it("an administrator's file with the domain's name is neither overwritten nor removed", () => {
    placeConfig(place, TEXT);
    writeFileSync(path, TEXT);
    expect(placeConfig(place, TEXT)).toBe(false);
    removeConfig(place);
    expect(readFileSync(path, "utf8")).toBe(TEXT);
  });

  it("a domain's xl configuration stays when another domain with the same name is removed", () => {
    placeConfig(place, TEXT);
    removeConfig({ ...place, spec: { ...SPEC, id: "11111111-1111-4111-8111-111111111111" } });
    expect(existsSync(path)).toBe(true);
  });
});
