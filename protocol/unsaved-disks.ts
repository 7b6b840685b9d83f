/**
 * Notes in a libvirt VM's settings which of its disks a recovery point or a backup lacks, so that each later reader can
 * say so. The note is a comment before the machine's XML, because hosts refuse settings that they do not know.
 */

const NOTE = /^<!-- disks not saved: ([\w ]{1,1024}) -->\n/;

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

/** Returns a warning that `what` (such as "point 1.4") lacks some disks; undefined if it has them all. */
export function unsavedWarning(what: string, settings: { config: string }): string | undefined {
  const names = unsavedDisks(settings);
  return names.length === 0 ? undefined : `${what} lacks what the guest wrote to ${names.join(", ")}`;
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
