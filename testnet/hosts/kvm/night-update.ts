/** The step in which the guide's hook installs a newer package of Sojourn on both hosts, and reboots them. */

import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { UFW_PROFILE } from "../../../node/config/firewall-files.ts";
import type { Protection } from "../../../node/contract/api.ts";
import { untilOnHost } from "../nested-host.ts";
import { Guest, SMALL } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";
import { duringReboot } from "./night.ts";

const GUIDE = join(import.meta.dirname, "..", "..", "..", "docs", "guides", "rolling-maintenance.md");
const HOOK = "/var/lib/sojourn/hooks/maintain";
const REPOSITORY = "/srv/newer";
const OUTPUT = "/var/lib/lab-maintain-output";
const TURN_TIMEOUT_MS = 3_600_000;

/** Returns the guide's hook for Debian and Ubuntu, word for word. */
export function hookOfGuide(): string {
  const [, hook] = /^For Debian and Ubuntu:\n\n```sh\n(.*?)^```$/ms.exec(readFileSync(GUIDE, "utf8")) ?? [];
  if (hook === undefined) throw new Error(`${GUIDE} has no hook for Debian and Ubuntu`);
  return hook;
}

/** The command is typed on beta, which comes last. small runs there, and is replicated to alpha. */
export async function maintainWithUpdate(lab: Lab): Promise<void> {
  const [alpha, beta] = lab.hosts;
  const small = new Guest(lab, SMALL);
  await offerNewerPackage(lab);
  await alpha.must("sojourn allow beta --maintain");
  await beta.must("sojourn protect small --on alpha --every 2m --keep 3");
  await untilOnHost(
    "alpha keeps two points",
    async () => ((await pointsOn(beta, alpha))?.kept?.length ?? 0) >= 2,
  );
  const noteAtHome = await small.writeNote(beta);
  const { bootId } = await small.state(beta);
  // An earlier attempt on kept hosts may have left its units.
  await beta.run("systemctl stop lab-lock lab-maintain; systemctl reset-failed lab-lock lab-maintain");
  // The lock holds beta's reboot back until the command has shown that it has outlived the update.
  await beta.must("systemd-run -q --unit lab-lock systemd-inhibit --what shutdown --who lab sleep infinity");
  await beta.must(
    `rm -f ${OUTPUT}; systemd-run -q --unit lab-maintain -p StandardOutput=append:${OUTPUT} -p StandardError=inherit ` +
      "sojourn maintain alpha beta --yes --timeout 2h --address /var/lib/sojourn/api.sock",
  );
  await untilPrinted(beta, "alpha is being serviced");
  await duringReboot(lab, alpha, () =>
    small.verify(beta, { when: "update, replica down", note: noteAtHome }),
  );
  await untilPrinted(beta, "inhibits the reboot");
  await expectNewer(lab, beta);
  await beta.must("systemctl stop lab-lock");
  const { note, setAside } = await duringReboot(lab, beta, async () => {
    await small.verify(alpha, { when: "update, away", note: noteAtHome });
    return { note: await small.writeNote(alpha), setAside: setAsideIn(await pointsOn(alpha, alpha)) };
  });
  lab.say(await beta.must("sojourn maintain --follow", { timeoutMs: TURN_TIMEOUT_MS }));

  await expectNewer(lab, alpha);
  const after = await small.verify(beta, { when: "update, at home", note });
  lab.expect("update: small ran on", after.bootId === bootId, `boot ${bootId}, now ${after.bootId}`);
  const { generation } = await beta.ask("show", { domain: "small" });
  const replica = await untilOnHost("alpha gets points again", async () => {
    const found = await pointsOn(beta, alpha);
    return found?.point?.name.startsWith(`${generation}.`) === true && found.kept !== undefined && found;
  });
  const isKept = setAside.length >= 2 && setAside.every((name) => setAsideIn(replica).includes(name));
  const detail = `set aside: ${setAside.join()}; now: ${JSON.stringify(replica)}`;
  lab.expect("update: small has its replication and its points", isKept && replica.keep === 3, detail);
  await beta.must("sojourn protect small --off all");
  // Without the package's own file, dpkg would ask again in a later step.
  const unedit = `mv ${UFW_PROFILE}.dpkg-dist ${UFW_PROFILE}`;
  await lab.onBoth((host) =>
    host.must(`rm -r ${HOOK} ${REPOSITORY} && : >/etc/apt/sources.list && ${unedit}`),
  );
}

/** Gives both hosts the hook, and a repository with only the newer package. Nothing leads out of their network. */
async function offerNewerPackage(lab: Lab): Promise<void> {
  const folder = join(lab.folder, "newer");
  const script = join(import.meta.dirname, "make-newer-package.sh");
  await promisify(execFile)(script, [await lab.packageFile(), UFW_PROFILE, folder]);
  writeFileSync(join(folder, "hook"), hookOfGuide());
  await lab.onBoth(async (host) => {
    await host.must(
      `mkdir -p ${REPOSITORY} && rm -f /etc/apt/sources.list.d/* && echo '# edited' >>${UFW_PROFILE} && ` +
        `echo 'deb [trusted=yes] file:${REPOSITORY} ./' >/etc/apt/sources.list`,
    );
    for (const name of ["Packages", "sojourn.deb"])
      await host.put(join(folder, name), `${REPOSITORY}/${name}`);
    await host.put(join(folder, "hook"), HOOK);
    await host.must(`chmod 755 ${HOOK}`);
  });
  await rm(folder, { recursive: true });
}

/** Throws if the command ends before it has printed the text. */
async function untilPrinted(host: KvmHost, text: string): Promise<void> {
  const isPrinted = async (): Promise<boolean> => {
    const { code, output } = await host.run(`cat ${OUTPUT}; systemctl -q is-active lab-maintain`);
    if (code !== 0) throw new Error(`\`sojourn maintain\` has ended: ${output}`);
    return output.includes(text);
  };
  await untilOnHost(`the command prints "${text}"`, isPrinted, { timeoutMs: TURN_TIMEOUT_MS });
}

async function expectNewer(lab: Lab, host: KvmHost): Promise<void> {
  const found = await host.must(`dpkg -s sojourn | grep -E '^(Status|Version):'; tail -n 1 ${UFW_PROFILE}`);
  const isNewer = /^Status: install ok installed\nVersion: \S+\+newer\n# edited$/.test(found);
  lab.expect(`update: ${host.name} has the newer package, and its edited file`, isNewer, found);
}

async function pointsOn(asked: KvmHost, { name }: KvmHost): Promise<Protection | undefined> {
  return (await asked.ask("points", { domain: "small" })).find(({ hostName }) => hostName === name);
}

function setAsideIn(replica: Protection | undefined): string[] {
  return (replica?.kept ?? []).flatMap(({ name, setAsideUntil }) =>
    setAsideUntil === undefined ? [] : [name],
  );
}
