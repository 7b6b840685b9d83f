/**
 * Returns a domain's settings for readers, and for hosts that are only asked about it. Those of a libvirt domain have its TPM's
 * keys, and the passwords of its screens.
 */
export function withoutSecrets({ hypervisor, config }: { hypervisor: string; config: string }): string {
  if (hypervisor !== "libvirt") return config;
  const { state: _state, ...rest } = JSON.parse(config) as Record<string, unknown>;
  return JSON.stringify(rest, (_, value) =>
    typeof value === "string" ? value.replaceAll(/ passwd='[^']*'/g, "") : value,
  );
}
