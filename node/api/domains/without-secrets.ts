/**
 * Returns a domain's settings without secrets, for `show` and for questions to other hosts. The secrets are a libvirt
 * domain's TPM keys and screen passwords.
 */
export function withoutSecrets({ hypervisor, config }: { hypervisor: string; config: string }): string {
  if (hypervisor !== "libvirt") return config;
  const { state: _state, ...rest } = JSON.parse(config) as Record<string, unknown>;
  return JSON.stringify(rest, (_, value) =>
    typeof value === "string" ? value.replaceAll(/ passwd='[^']*'/g, "") : value,
  );
}
