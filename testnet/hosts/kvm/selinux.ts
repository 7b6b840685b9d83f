/** The steps that only hosts with SELinux, firewalld and libvirt's modular daemons have. */

import { MODULAR_DAEMONS } from "../libvirt/modular-daemons.ts";
import { DB, Guest } from "./guest.ts";
import type { KvmHost } from "./kvm-host.ts";
import type { Lab } from "./lab.ts";
import { migrate } from "./moves.ts";

/** Types the commands with which `init` or `join` has said to open firewalld's ports. */
export async function openPorts(host: KvmHost, advice: string): Promise<void> {
  const commands = [...advice.matchAll(/`(firewall-cmd [^`]+)`/g)].map(([, command]) => command);
  if (commands.length === 0)
    throw new Error(`${host.name} does not say that its ports are closed: ${advice}`);
  await host.must(commands.join(" && "));
}

/** Removes the hook and the module from beta, and installs them again beside its running daemon. */
export async function undoSetup(lab: Lab): Promise<void> {
  const [, beta] = lab.hosts;
  await beta.must("sojourn setup --libvirt --undo --yes");
  const modules = await beta.must("ls /var/lib/selinux/default/active/modules/400");
  lab.expect("undo: the module is gone", modules.trim() === "debian-gaps", modules);
  await beta.must("sojourn setup --libvirt --yes");
}

/** Boots the host that does not run db as Debian has it, with AppArmor and `libvirtd`. db moves there, and back. */
export async function visitAppArmor(lab: Lab): Promise<void> {
  const db = new Guest(lab, DB);
  const host = lab.other(await db.place());
  const modular = MODULAR_DAEMONS.map((name) => `${name}{.service,{,-ro,-admin}.socket}`).join(" ");
  await host.must(
    `systemctl -q --no-reload mask ${modular} && systemctl -q --no-reload unmask libvirtd{.service,{,-ro,-admin}.socket}`,
  );
  await host.shutDownForReboot();
  await host.boot("apparmor");
  await host.must("aa-enabled && virsh domcapabilities --virttype kvm --machine q35 >/dev/null");
  await migrate(lab, db, "under AppArmor");
  await migrate(lab, db, "back under SELinux");
}
