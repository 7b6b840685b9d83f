/**
 * Recognises a libvirt VM's disk after it has got another name, such as `vdb` for `sda` with another bus. A disk's *first
 * name* stays the same on all hosts, so each finds its copy by that. It only chooses the file: the blocks of a renamed
 * disk are always compared.
 *
 * First names are noted as a comment in the VM's XML, because hosts refuse settings that they do not know.
 */

import { xmlIn } from "./unsaved-disks.ts";

type Described = { config: string; vbds: readonly { name: string }[] };
type FirstNames = ReadonlyMap<string, string>;

const NOTE = /<!-- disks first named: ([\w.= ]{1,4096}) -->\n/;
const WORD = /^[\w.]+$/;

/** Returns the name that `before` has for a disk of `now`; undefined if it has no such disk. */
export function formerNameOf(before: Described, now: Described, name: string): string | undefined {
  const names = firstNamesIn(now.config);
  // Without a note, nothing was renamed, or an earlier version has had the VM since.
  const earlier = names === undefined ? undefined : firstNamesIn(before.config);
  const first = names?.get(name) ?? name;
  return before.vbds.find((vbd) => (earlier?.get(vbd.name) ?? vbd.name) === first)?.name;
}

/** Returns the settings of `now`, with the first names of its disks. `renamed`: former names, by the present ones. */
export function withFirstNames(now: Described, before: Described, renamed: FirstNames = new Map()): string {
  const earlier = firstNamesIn(before.config);
  if (earlier === undefined && renamed.size === 0) return now.config;
  const given = [...renamed.values()];
  const names = new Map<string, string>();
  for (const { name } of now.vbds) {
    const stays = before.vbds.some((vbd) => vbd.name === name) && !given.includes(name);
    const former = renamed.get(name) ?? (stays ? name : undefined);
    if (former !== undefined) names.set(name, earlier?.get(former) ?? former);
  }
  for (const { name } of now.vbds.filter((vbd) => !names.has(vbd.name))) {
    let first = name;
    for (let number = 2; [...names.values()].includes(first); number++) first = `${name}.${number}`;
    names.set(name, first);
  }
  const pairs = [...names].filter((pair) => pair.every((word) => WORD.test(word)));
  const settings = JSON.parse(now.config) as { xml?: string };
  if (pairs.length === 0 || settings.xml === undefined) return now.config;
  const note = `<!-- disks first named: ${pairs.map((pair) => pair.join("=")).join(" ")} -->\n`;
  const xml = settings.xml.replace(NOTE, "").replace(/<domain\b/, (root) => note + root);
  return JSON.stringify({ ...settings, xml });
}

function firstNamesIn(config: string): FirstNames | undefined {
  const pairs = NOTE.exec(xmlIn(config) ?? "")?.[1]?.split(" ");
  return pairs && new Map(pairs.map((pair) => pair.split("=") as [string, string]));
}
