/** The labels of a host that has no records, for tests of other subjects. */

import { ClusterLabels, type ClusterLabelsDeps } from "../../../../node/control/labels/cluster-labels.ts";
import { NO_LOG } from "../../../../node/system/log.ts";

export const NO_LABELS: ClusterLabels = new ClusterLabels({
  log: NO_LOG,
  ownerOf: () => undefined,
} as unknown as ClusterLabelsDeps);
