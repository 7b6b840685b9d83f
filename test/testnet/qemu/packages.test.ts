import { describe, expect, it } from "vitest";
import { ofRelease, withBackports } from "../../../testnet/hosts/qemu/packages.ts";

const suite = "bookworm";

describe("apt sources for the packages of the test guest", () => {
  it("the backports of the release are added to the machine's own apt sources", () => {
    const text =
      "Types: deb\nURIs: http://mirror.test/debian\nSuites: bookworm bookworm-updates\nComponents: main";
    expect(withBackports(text, { suite, isDeb822: true })).toBe(
      text.replace("bookworm-updates", "bookworm-updates bookworm-backports"),
    );
  });

  it("Debian's unstable release has only its main source", () => {
    const stanzas = "URIs: a\nSuites: bookworm bookworm-updates\n\nURIs: b\nSuites: bookworm-security";
    expect(ofRelease(stanzas, suite, "sid")).toBe("URIs: a\nSuites: sid\n");
    expect(ofRelease("deb a bookworm main\ndeb a bookworm-backports main\n", suite, "sid")).toBe(
      "deb a sid main\n",
    );
  });

  it("apt's security sources get no backports", () => {
    const text = "Types: deb\nURIs: http://mirror.test/security\nSuites: bookworm-security\nComponents: main";
    expect(withBackports(text, { suite, isDeb822: true })).toBe(text);
  });

  it("apt sources other than Debian's release are left out", () => {
    const text = "Types: deb\nURIs: http://mirror.test/other\nSuites: nodistro\nComponents: main";
    expect(withBackports(text, { suite, isDeb822: true })).toBe("");
    expect(withBackports("deb http://mirror.test/other stable main\n", { suite, isDeb822: false })).toBe("");
  });

  it("backports are also added to apt sources with one entry per line, options and comments", () => {
    const text = [
      "# the release",
      "deb [signed-by=/usr/share/keyrings/debian.gpg] http://mirror.test/debian bookworm main contrib",
      "deb-src http://mirror.test/debian bookworm main",
      "deb http://mirror.test/security bookworm-security main",
    ].join("\n");
    expect(withBackports(text, { suite, isDeb822: false }).trimEnd().split("\n")).toEqual([
      "deb [signed-by=/usr/share/keyrings/debian.gpg] http://mirror.test/debian bookworm main contrib",
      "deb [signed-by=/usr/share/keyrings/debian.gpg] http://mirror.test/debian bookworm-backports main contrib",
      "deb http://mirror.test/security bookworm-security main",
    ]);
  });

  it("backports are not added to apt sources that have them already", () => {
    const text = "Types: deb\nSuites: bookworm bookworm-backports";
    expect(withBackports(text, { suite, isDeb822: true })).toBe(text);
  });

  it("another release of Debian takes the place of the machine's own", () => {
    const text = "Types: deb\nSuites: bookworm bookworm-updates\nSigned-By: /keys/bookworm.gpg";
    expect(ofRelease(text, suite, "trixie")).toBe(
      "Types: deb\nSuites: trixie trixie-updates\nSigned-By: /keys/bookworm.gpg",
    );
    expect(ofRelease("deb http://mirror.test/debian bookworm main\n", suite, "trixie")).toBe(
      "deb http://mirror.test/debian trixie main\n",
    );
  });
});
