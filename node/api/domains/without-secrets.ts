import { traitsOf } from "../../hypervisors/kinds.ts";

/** Returns a VM's settings without keys and passwords, for `show` and for requests to other hosts. */
export function withoutSecrets({ hypervisor, config }: { hypervisor: string; config: string }): string {
  return traitsOf(hypervisor).withoutSecrets(config);
}
