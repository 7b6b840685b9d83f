/**
 * The file in which a host keeps the signed statements of the operator whose key it trusts. It holds no secret: the
 * operator's private key is on no host.
 *
 *     {"format": "sojourn-operator-v1", "cluster": "…", "key": "12D3…", "statements": […]}
 */

import { z } from "zod";
import { OperatorList } from "../../../protocol/members/operator.ts";
import { NodeError } from "../../errors/errors.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { statementCrypto } from "../../transport/signing.ts";
import { readPrivate } from "./private-file.ts";

const FORMAT = "sojourn-operator-v1";
const Octets = z.base64().transform((text) => new Uint8Array(Buffer.from(text, "base64")));
const Record = z.strictObject({
  format: z.literal(FORMAT),
  cluster: z.string(),
  key: z.string(),
  statements: z.array(Octets).min(1),
});

function fileBeside(clusterFile: string): string {
  return clusterFile.replace(/(?:\.json)?$/, "-operator.json");
}

/**
 * Reads the operator's statements about `cluster`; undefined if this host follows no operator's key. Throws
 * CLUSTER_FILE_EXPOSED, CLUSTER_FILE_CORRUPT.
 */
export async function readOperator(clusterFile: string, cluster: string): Promise<OperatorList | undefined> {
  const file = fileBeside(clusterFile);
  const record = await readPrivate(file, Record);
  // Ignore the file if it belongs to another cluster, which this host has left.
  if (record === undefined || record.cluster !== cluster) return undefined;
  const operator = new OperatorList(record, statementCrypto);
  const { refused } = operator.add(record.statements);
  if (refused.length === 0) return operator;
  throw new NodeError("CLUSTER_FILE_CORRUPT", { file, reason: refused[0]! });
}

export async function writeOperator(clusterFile: string, operator: OperatorList): Promise<void> {
  await replaceFile(
    fileBeside(clusterFile),
    `${JSON.stringify({
      format: FORMAT,
      cluster: operator.cluster,
      key: operator.key,
      statements: operator.statements().map((bytes) => Buffer.from(bytes).toString("base64")),
    })}\n`,
  );
}
