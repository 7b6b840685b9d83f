/**
 * `npm run test:kernel`: runs the tests that need kernel modules (device mapper, NBD, a watchdog) in an emulated machine, so that
 * this machine does not need the modules. The emulated machine has the same system as dom0 of `npm run testnet -- xen`, but
 * without Xen. The system is built if it is missing. With `--dom0 debian`, udev and LVM work on the disks as well.
 * With `--kernel newest`, it boots the kernel of Debian's unstable release.
 */

import { mkdtemp, readdir, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Command, Option } from "commander";
import { rolldown } from "rolldown";
import { integer } from "../../node/cli/arguments.ts";
import { freePorts } from "../../testnet/harness/free-ports.ts";
import { modulesInOrder } from "../../testnet/hosts/qemu/guest-image.ts";
import { type Dom0, xenImages } from "../../testnet/hosts/xen/dom0-image.ts";
import { NEWEST_CACHE, withNewestKernel } from "../../testnet/hosts/xen/newest-kernel.ts";
import { XEN_CACHE, type XenPackages, xenPackages } from "../../testnet/hosts/xen/packages.ts";
import { Switch } from "../../testnet/hosts/xen/switch.ts";
import { XenHost } from "../../testnet/hosts/xen/xen-host.ts";

const SUITES = {
  "dm-attachment": join(import.meta.dirname, "dm-attachment.ts"),
  "write-tracker": join(import.meta.dirname, "write-tracker.ts"),
  "logical-volumes": join(import.meta.dirname, "logical-volumes.ts"),
  watchdog: join(import.meta.dirname, "watchdog.ts"),
};
/** Programs that the tests start. */
const PROGRAMS = {
  "verifying-writer": join(import.meta.dirname, "verifying-writer.ts"),
  "silent-daemon": join(import.meta.dirname, "silent-daemon.ts"),
  fuse: join(import.meta.dirname, "..", "..", "node", "fencing", "fuse.ts"),
};
const FOLDER = "/var/lib/sojourn/tests";
const SUITE_SECONDS_MAX = 1800;

async function bundle(folder: string): Promise<void> {
  const build = await rolldown({
    input: { ...SUITES, ...PROGRAMS },
    platform: "node",
    external: ["level", "koffi"],
    resolve: { alias: { vitest: join(import.meta.dirname, "vitest.ts") } },
  });
  await build.write({
    dir: folder,
    format: "esm",
    entryFileNames: "[name].js",
    minify: { compress: true, mangle: false, codegen: true },
  });
  await build.close();
}

type Options = { suite?: string; only?: string; exchanges: number; dom0: Dom0; kernel: "stable" | "newest" };
type Place = {
  folder: string;
  network: string;
  dom0: Dom0;
  packages: XenPackages;
  cacheDir: string;
  say: (what: string) => void;
};

async function start({ folder, network, dom0, packages, cacheDir, say }: Place): Promise<XenHost> {
  // The tests use the program's modules from the minimal system's image, also on Debian's system.
  const { product } = await xenImages(packages, { cacheDir, say });
  const images = { ...(await xenImages(packages, { cacheDir, say, dom0 })), product };
  const [controlPort, apiPort] = await freePorts(2);
  const host = new XenHost({
    name: "K",
    number: 1,
    folder,
    images,
    qemu: "qemu-system-x86_64",
    network,
    controlPort: controlPort!,
    apiPort: apiPort!,
    isPlain: true,
    memoryMib: 1000,
    dom0MemoryMib: 0,
    diskBytes: 1 << 30,
  });
  say("the machine boots");
  await host.start();
  say(`it runs Linux ${(await host.must("uname -r")).trim()}`);
  if (dom0 === "debian") {
    await host.must("ln -s /opt/sojourn/bin/node /usr/local/bin/");
    await host.must("node /opt/sojourn/dist/node/bin.js setup --xen --yes");
  }
  return host;
}

async function putPrograms(host: XenHost, folder: string): Promise<void> {
  await host.must(`mkdir -p ${FOLDER} && ln -s /opt/sojourn/node_modules ${FOLDER}/node_modules`);
  await host.must(`echo '{"type":"module"}' >${FOLDER}/package.json`);
  await host.must(`cp /opt/sojourn/dist/node/*-thread.js ${FOLDER}`);
  for (const name of await readdir(folder))
    if (name.endsWith(".js")) await host.writeFile(`${FOLDER}/${name}`, await readFile(join(folder, name)));
}

/** The tests load `softdog` themselves, each with its own options. */
async function putWatchdog(host: XenHost, { modules }: XenPackages): Promise<void> {
  for (const { name, data } of await modulesInOrder(modules, ["softdog"])) {
    await host.writeFile(`${FOLDER}/${name}`, data);
    if (name !== "softdog.ko") await host.run(`insmod ${FOLDER}/${name}`);
  }
}

async function runSuite(host: XenHost, name: string, { only, exchanges }: Options): Promise<boolean> {
  const command = [
    ...[
      `set -o pipefail; cd ${FOLDER} && TMPDIR=${FOLDER} EXCHANGES=${exchanges} timeout ${SUITE_SECONDS_MAX}`,
    ],
    ...["node --disable-warning=ExperimentalWarning --test-reporter=spec"],
    ...(only === undefined ? [] : [`--test-name-pattern='${only}'`]),
    `${name}.js 2>&1 | tee ${name}.log`,
  ].join(" ");
  const { code, output } = await host.run(command, { timeoutMs: 1000 * (SUITE_SECONDS_MAX + 60) });
  process.stdout.write(`${output}\n`);
  if (code !== 0) process.stdout.write(await host.must("dmesg | tail -n 30; dmsetup table"));
  return code === 0;
}

async function main(): Promise<boolean> {
  const options = new Command("test:kernel")
    .description("runs the suites that need the device mapper, the kernel's NBD client or a watchdog")
    .addOption(new Option("--suite <name>", "only this suite").choices(Object.keys(SUITES)))
    .option("--only <pattern>", "the tests whose names it matches")
    .option(
      "--exchanges <n>",
      "how often each disk is switched while a guest writes to it",
      integer({ min: 2, max: 10_000 }),
      10,
    )
    .addOption(
      new Option("--dom0 <system>", "of the machine, as in `npm run testnet -- xen`")
        .choices(["minimal", "debian"])
        .default("minimal"),
    )
    .addOption(
      new Option("--kernel <release>", "of the machine; newest: that of Debian's unstable release")
        .choices(["stable", "newest"])
        .default("stable"),
    )
    .parse()
    .opts<Options>();
  const say = (what: string): void => void process.stderr.write(`${what}\n`);
  const folder = await mkdtemp(join(tmpdir(), "sojourn-kernel-"));
  const network = await Switch.listen(join(folder, "network"));
  let host: XenHost | undefined;
  try {
    await bundle(folder);
    const usual = await xenPackages(XEN_CACHE, say);
    const system =
      options.kernel === "newest"
        ? { packages: await withNewestKernel(usual, say), cacheDir: NEWEST_CACHE }
        : { packages: usual, cacheDir: XEN_CACHE };
    host = await start({ folder, network: join(folder, "network"), dom0: options.dom0, ...system, say });
    await putPrograms(host, folder);
    await putWatchdog(host, system.packages);
    let isGood = true;
    for (const name of options.suite === undefined ? Object.keys(SUITES) : [options.suite]) {
      say(`${name} runs`);
      isGood = (await runSuite(host, name, options)) && isGood;
    }
    return isGood;
  } finally {
    await host?.end();
    await network.stop();
    await rm(folder, { recursive: true });
  }
}

process.exitCode = (await main()) ? 0 : 1;
