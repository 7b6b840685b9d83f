/** The part of a VM's view that says when each stored copy was last checked, and what was found. */

import { toType } from "../../protocol/command-text.ts";
import type { CopyCheck, DomainDetail } from "../contract/api.ts";
import { nameOfCopy, remedyOf, sentenceOf } from "../contract/check-words.ts";
import { now } from "./resources.ts";
import { Remedy } from "./states.tsx";
import { asSentence, size, when } from "./words.ts";

export function Checks({ domain: { name, replicas, checks = [] } }: { domain: DomainDetail }) {
  const silent = replicas.filter(({ hostName }) => checks.every((copy) => copy.hostName !== hostName));
  if (checks.length + silent.length === 0) return null;
  return (
    <>
      <h2>Checks</h2>
      <table class="stack">
        <thead>
          <tr>
            <th scope="col">Stored copy</th>
            <th scope="col">Last check</th>
            <th scope="col">Result</th>
            <th scope="col" class="num">
              Without checksums
            </th>
          </tr>
        </thead>
        <tbody>
          {checks.map((copy) => (
            <tr key={`${copy.hostName} ${nameOfCopy(copy)}`}>
              <td>
                {nameOfCopy(copy)} on {copy.hostName}
              </td>
              <td data-before="last check: ">
                {copy.checkedAt === undefined ? "none yet" : when(copy.checkedAt, now.value)}
              </td>
              <td>
                <Result copy={copy} />
              </td>
              <td class="num" data-before="without checksums: ">
                {copy.unknownBytes === undefined ? "not known" : size(copy.unknownBytes)}
              </td>
            </tr>
          ))}
          {silent.map(({ hostName }) => (
            <tr key={hostName}>
              <td>replica on {hostName}</td>
              <td colSpan={3} class="quiet">
                not known here
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      <p class="after quiet">
        <Remedy text={`${toType`sojourn check ${name}`} checks and mends them now.`} />
      </p>
    </>
  );
}

function Result({ copy }: { copy: CopyCheck }) {
  const { verdict, findings, problem } = copy;
  return (
    <>
      {verdict === "sound" && <div>sound</div>}
      {findings.map((finding) => {
        const [says, remedy] = [sentenceOf(copy, finding), remedyOf(copy, finding)];
        return (
          <div key={says}>
            <span class="warn">{says}.</span> {remedy && <Remedy text={asSentence(remedy)} />}
          </div>
        );
      })}
      {problem && <div class="warn">The last attempt was incomplete: {problem}.</div>}
    </>
  );
}
