/** Keeps VMs with base images away from the features that would copy their disks without those images. */

import { toType } from "../../../protocol/command-text.ts";
import { diskLayersOf, withoutFileLayers } from "../../../protocol/layers.ts";
import { NodeError } from "../../errors/errors.ts";

/** Throws LAYERS_UNSUPPORTED if the VM has base images. Otherwise returns it without the layers of CDs and kernels. */
export function notYetWithLayers<Domain extends { name: string; config: string }>(
  domain: Domain,
  feature: string,
): Domain {
  const [layer] = diskLayersOf(domain);
  if (layer === undefined) return withoutFileLayers(domain);
  const remedy = `${toType`virsh blockpull ${domain.name} ${layer.disk} --wait`} makes the disk one file`;
  throw new NodeError("LAYERS_UNSUPPORTED", { domain: domain.name, disk: layer.disk, feature, remedy });
}
