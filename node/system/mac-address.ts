/** Normalises MAC addresses, which users may write with capitals, dashes or surrounding blanks. */

/** Returns the form that hypervisors accept: `00:16:3e:12:34:56`. */
export function plainMac(text: string): string {
  return text.trim().toLowerCase().replaceAll("-", ":");
}

/** Applies `plainMac` to every `mac` field in a VM's JSON settings. */
export function withPlainMacs(settings: string): string {
  return settings.replace(
    /("mac"\s*:\s*")([\s\da-f:-]*)"/gi,
    (_, head: string, mac: string) => `${head}${plainMac(mac)}"`,
  );
}
