/**
 * Notes in a libvirt VM's settings which of its disks and devices a recovery point or a backup lacks, so that each later reader can
 * say so. The note is a comment before the machine's XML, because hosts refuse settings that they do not know.
 */

const NOTE = /^<!-- disks not saved: ([\w ]{1,1024}) -->\n/;
const PARTS_NOTE = /<!-- parts not saved: ([\w .:/<>;-]{1,4096}) -->\n/;
const PARTS_MAX = 32;

export function unsavedDisks({ config }: { config: string }): string[] {
  return NOTE.exec(xmlIn(config) ?? "")?.[1]?.split(" ") ?? [];
}

/** Notes the unsaved disks in the settings' XML. Returns settings without XML unchanged. */
export function withUnsavedDisks(config: string, names: readonly string[]): string {
  const xml = xmlIn(config);
  if (xml === undefined) return config;
  const words = [...new Set(names)].map((name) => name.replaceAll(/\W/g, "_"));
  const note = words.length === 0 ? "" : `<!-- disks not saved: ${words.join(" ")} -->\n`;
  return JSON.stringify({ ...JSON.parse(config), xml: note + xml.replace(NOTE, "") });
}

/** Returns the names of the parts that cannot leave the VM's host, such as "the shared folder media". */
export function unsavedParts({ config }: { config: string }): string[] {
  return PARTS_NOTE.exec(xmlIn(config) ?? "")?.[1]?.split("; ") ?? [];
}

/** Notes these parts in the settings' XML. Returns settings without XML unchanged. */
export function withUnsavedParts(config: string, names: readonly string[]): string {
  const xml = xmlIn(config);
  if (xml === undefined) return config;
  const plain = names.map((name) => name.replaceAll(/[^\w .:/<>-]|(?<=-)-/g, "_").slice(0, 100));
  const words = [...new Set(plain)].slice(0, PARTS_MAX);
  const note = words.length === 0 ? "" : `<!-- parts not saved: ${words.join("; ")} -->\n`;
  const noted = xml.replace(PARTS_NOTE, "").replace(/<domain\b/, (root) => note + root);
  return JSON.stringify({ ...JSON.parse(config), xml: noted });
}

/** Returns a warning that `what` (such as "point 1.4") lacks some disks or parts; undefined if it has them all. */
export function unsavedWarning(what: string, settings: { config: string }): string | undefined {
  const [disks, parts] = [unsavedDisks(settings), unsavedParts(settings)];
  const lacks = [
    ...(disks.length > 0 ? [`what the guest wrote to ${disks.join(", ")}`] : []),
    ...(parts.length > 0
      ? [`${parts.join(", ")}, which the VM has only on the host that it was saved on`]
      : []),
  ];
  return lacks.length === 0 ? undefined : `${what} lacks ${lacks.join(", and ")}`;
}

/** Returns the XML in the settings of a libvirt VM; undefined for other settings. */
export function xmlIn(config: string): string | undefined {
  try {
    const { xml } = JSON.parse(config) as { xml?: unknown };
    return typeof xml === "string" && xml !== "" ? xml : undefined;
  } catch {
    return undefined;
  }
}
