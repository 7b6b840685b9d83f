import {
  chmodSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { fileOfGuest, readXlDomain } from "../../../../node/cli/setup/from-xl.ts";
import type { CreateParams } from "../../../../node/contract/api.ts";
import { domainDetail } from "../../api/samples.ts";
import { startTestDaemon } from "../../api/test-daemon.ts";
import { runSojourn } from "../run-sojourn.ts";

const TEXT = `name = "web"
memory = 512
bootloader = "pygrub"
disk = [ '/dev/vg0/web,raw,xvda,rw' ]
`;

let folder: string;
let file: string;
let options: { autoFolder: string; xl: string };

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-from-xl-"));
  file = join(folder, "web.cfg");
  options = { autoFolder: join(folder, "auto"), xl: join(folder, "xl") };
  writeFileSync(file, TEXT);
  mkdirSync(options.autoFolder);
  runs("");
});
afterEach(() => rmSync(folder, { recursive: true }));

/** Returns a domain's line of `xl list -v`. `state`: the letters and the reason of a shutdown. */
function line(name: string, state = "-b---- 1.2 6d0a2c1e-0000-4000-8000-000000000001 -"): string {
  return `${name} 3 512 1 ${state} -\n`;
}

/** Replaces xl by a program whose `xl list -v` prints `first`, and in later calls `then`. */
function runs(first: string, then = first): void {
  const [called, next] = [join(folder, "called"), join(folder, "next")];
  writeFileSync(called, first);
  writeFileSync(next, then);
  writeFileSync(options.xl, `#!/bin/sh\n[ "$*" = "list -v" ] && cat ${called} && cp ${next} ${called}\n`);
  chmodSync(options.xl, 0o755);
}

describe("when a domain is taken over from xl", () => {
  it("a domain of xl is accepted if nothing else boots it", async () => {
    runs(line("other"));
    symlinkSync(join(folder, "other.cfg"), join(options.autoFolder, "other.cfg"));
    expect(await readXlDomain(file, options)).toMatchObject({ name: "web", memoryBytes: 512 << 20 });
  });

  it("an xl configuration may have any usual encoding, but no letter in a value that cannot be decoded", async () => {
    const text = `# für alle\n${TEXT}`.replaceAll("\n", "\r\n");
    for (const bytes of [
      Buffer.from(`\uFEFF${text}`, "utf16le"),
      Buffer.from(`\uFEFF${text}`),
      Buffer.from(text, "latin1"),
    ]) {
      writeFileSync(file, bytes);
      expect(await readXlDomain(file, options)).toMatchObject({ name: "web", memoryBytes: 512 << 20 });
    }
    writeFileSync(file, Buffer.from(TEXT.replace("vg0/web", "vg0/büro"), "latin1"));
    await expect(readXlDomain(file, options)).rejects.toMatchObject({
      code: "XL_CONFIG",
      message: expect.stringMatching(/line 4: .*iconv/),
    });
  });

  it("a network card without a bridge gets the one that xl.conf names for all domains", async () => {
    const xlConf = join(folder, "xl.conf");
    writeFileSync(file, `${TEXT}vif = [ '' ]\n`);
    const bridgeIn = async (text: string) => {
      writeFileSync(xlConf, text);
      return (await readXlDomain(file, { ...options, xlConf })).config.vifs![0]!.bridge;
    };
    expect(await bridgeIn('# a comment\nvif.default.bridge="lan"\n')).toBe("lan");
    expect(await bridgeIn('defaultbridge="old"\n')).toBe("old");
    expect(await bridgeIn('defaultbridge="old"\nvif.default.bridge="lan"\n')).toBe("lan");
    expect(await bridgeIn("nothing that xl reads")).toBe("xenbr0");
  });

  it("a file that cannot be read is refused with the cause", async () => {
    await expect(readXlDomain(folder, options)).rejects.toThrow("it is a folder");
    await expect(readXlDomain(`${file}x`, options)).rejects.toThrow("there is no such file");
  });

  it("a running guest keeps the address that xl has given its card", async () => {
    const nics = [{ mac: "00:16:3e:01:02:03" }];
    const config = { c_info: { type: "pv" }, b_info: { max_memkb: 1, target_memkb: 1 }, nics };
    const long = JSON.stringify([{ config }]);
    writeFileSync(options.xl, `#!/bin/sh\n[ "$2" = -v ] && echo '${line("web")}' || echo '${long}'\n`);
    writeFileSync(file, `${TEXT}vif = [ '' ]\n`);
    expect(await readXlDomain(file, options)).toMatchObject({ runningAs: "web", config: { vifs: nics } });
  });

  it("a running guest whose configuration xl does not tell is refused", async () => {
    runs(line("web"));
    await expect(readXlDomain(file, options)).rejects.toMatchObject({
      code: "XL_RUNNING",
      remedy: expect.stringContaining("xl shutdown -w web"),
    });
  });

  it("a domain that has shut down is accepted as soon as Xen has cleared it away, but not if it reboots", async () => {
    runs(line("web", "--ps-- 1.2 6d0a2c1e-0000-4000-8000-000000000001 0"), "");
    expect(await readXlDomain(file, options)).toMatchObject({ name: "web" });
    for (const state of ["--ps--", "---s-d"]) {
      runs(line("web", `${state} 1.2 6d0a2c1e-0000-4000-8000-000000000001 1`), "");
      await expect(readXlDomain(file, options)).rejects.toMatchObject({ code: "XL_RUNNING" });
    }
  });

  it("a domain that xendomains would start at boot is refused, and the remedy names the link to remove", async () => {
    const link = join(options.autoFolder, "10-first");
    symlinkSync("../web.cfg", link);
    await expect(readXlDomain(file, options)).rejects.toMatchObject({
      code: "XL_AUTOSTART",
      remedy: expect.stringContaining(`rm ${link}`),
    });
  });

  it("another file that xendomains boots is refused if it has the domain's name or one of its disks", async () => {
    const copy = join(options.autoFolder, "copy.cfg");
    const [disk, alias] = [join(folder, "disk"), join(folder, "alias")];
    writeFileSync(disk, "");
    symlinkSync(disk, alias);
    writeFileSync(file, `${TEXT}disk += [ '${disk},raw,xvdb,ro' ]\n`);
    for (const text of [
      TEXT,
      `name = "web"\ndisk = [ 'drbd:web,xvda,w' ]`,
      `name = "old"\npci = [ '03:00.0' ]\ndisk = [ 'drbd:web,xvda,w', 'phy:/dev/vg0/web,xvdb,w' ]`,
      `name = "old"\ndisk = [ '${alias},raw,xvda,rw' ]`,
    ]) {
      writeFileSync(copy, text);
      await expect(readXlDomain(file, options)).rejects.toMatchObject({
        code: "XL_AUTOSTART",
        remedy: expect.stringContaining(copy),
      });
    }
    mkdirSync(join(options.autoFolder, "folder"));
    for (const text of ["nothing that xl reads", `name = "mail"\ndisk = [ '${disk},raw,xvda,ro' ]`]) {
      writeFileSync(copy, text);
      expect(await readXlDomain(file, options)).toMatchObject({ name: "web" });
    }
  });

  it("an xl setting that Sojourn does not support is refused with its line and a remedy", async () => {
    writeFileSync(file, `${TEXT}pci = [ '03:00.0' ]\n`);
    await expect(readXlDomain(file, options)).rejects.toMatchObject({
      code: "XL_CONFIG",
      message: expect.stringMatching(/line 5: pci: a device.* \(take it out/),
    });
  });
});

describe("with `sojourn create --from-xl`", () => {
  it("`create --from-xl` creates the domain, and renames its file, so that xl cannot boot it again", async () => {
    const asked: CreateParams[] = [];
    await using daemon = await startTestDaemon({
      create: (params) => {
        asked.push(params);
        return { domain: "id", name: params.name, state: "running" };
      },
    });
    writeFileSync(`${file}.before-sojourn`, "an earlier one");
    const { code, stdout } = await runSojourn(["create", "shop", "--from-xl", file], daemon);
    expect(code).toBe(0);
    expect(asked).toMatchObject([
      {
        name: "shop",
        hypervisor: "xen",
        memoryBytes: 512 << 20,
        vbds: [{ name: "xvda", path: "/dev/vg0/web" }],
      },
    ]);
    expect(stdout).toContain("created shop (id)\n");
    expect(stdout).toContain(`its file is now ${file}.before-sojourn.2`);
    expect([existsSync(file), readFileSync(`${file}.before-sojourn.2`, "utf8")]).toEqual([false, TEXT]);
  });

  it("the file is gone while the daemon works, and is back if that fails", async () => {
    const seen: boolean[] = [];
    await using daemon = await startTestDaemon({
      create: () => {
        seen.push(existsSync(file));
        throw new Error("it stays with xl");
      },
    });
    const { code } = await runSojourn(["create", "--from-xl", file], daemon);
    expect([code === 0, seen, readFileSync(file, "utf8")]).toEqual([false, [false], TEXT]);
  });

  it("`create --from-xl --type pvshim` makes a domain that can migrate from a PV domain", async () => {
    const asked: CreateParams[] = [];
    await using daemon = await startTestDaemon({
      create: (params) => {
        asked.push(params);
        return { domain: "id", name: params.name, state: "running" };
      },
    });
    const before = await runSojourn(["create", "--from-xl", file], daemon);
    expect(before.stdout).toContain("--type pvshim");
    writeFileSync(file, TEXT);
    const after = await runSojourn(["create", "--from-xl", file, "--type", "pvshim"], daemon);
    expect(after.stdout).not.toContain("--type");
    expect(asked.map(({ config }) => JSON.parse(config).type)).toEqual(["pv", "pvh"]);
    const { code, stderr } = await runSojourn(["create", "web", "--type", "pvh"], daemon);
    expect({ code, said: stderr.includes("--from-xl") }).toEqual({ code: 2, said: true });
  });

  it("`create --from-xl` registers several files, and can be repeated", async () => {
    const other = join(folder, "db.cfg");
    writeFileSync(other, TEXT.replaceAll("web", "db"));
    const created: string[] = [];
    await using daemon = await startTestDaemon({
      create: ({ name }) => {
        created.push(name);
        return { domain: `id-${name}`, name, state: "running" };
      },
      show: ({ domain }) => ({ ...domainDetail, name: domain }),
    });
    const args = ["create", "--from-xl", file, "--from-xl", other];
    expect(await runSojourn(args, daemon)).toMatchObject({ code: 0 });
    expect(await runSojourn(args, daemon)).toMatchObject({
      code: 0,
      stdout: "web is registered already\ndb is registered already\n2 of 2 VMs registered\n",
    });
    expect(await runSojourn([...args, "mail"], daemon)).toMatchObject({ code: 2 });
    expect(created).toEqual(["web", "db"]);
  });

  it("`create --all` takes a guest's file only if no other one has its name", async () => {
    expect(await fileOfGuest("web", folder)).toBe(file);
    await expect(fileOfGuest("db", folder)).rejects.toThrow("no file in");
    writeFileSync(join(folder, "old.cfg"), TEXT);
    await expect(fileOfGuest("web", folder)).rejects.toThrow("name its file with --from-xl");
  });

  it("`create --from-xl` refuses an option for something that the file says already", async () => {
    const { code, stderr } = await runSojourn(["create", "--from-xl", file, "--memory", "1GiB"]);
    expect({ code, said: stderr.includes("leave out --memory") }).toEqual({ code: 2, said: true });
  });
});
