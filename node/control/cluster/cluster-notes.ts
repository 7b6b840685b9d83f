/**
 * Keeps notes about the cluster that may be lost: who made each open invitation and whether with `--admin`, and when
 * this host heard of each member. The notes have a file of their own, because earlier versions refuse new fields in the
 * cluster's file.
 *
 *     {"format": "sojourn-cluster-notes-v1", "invitations": {"ID": {…}}, "heardAtMs": {"HOST": …}}
 */

import { z } from "zod";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { type Invitation, invitationId } from "./invitations.ts";
import { readPrivate } from "./private-file.ts";

const FORMAT = "sojourn-cluster-notes-v1";
const TimeMs = z.number().min(0);

const Notes = z.object({
  format: z.literal(FORMAT),
  invitations: z.record(
    z.string(),
    z.object({
      madeAtMs: TimeMs.exactOptional(),
      madeBy: z.string().exactOptional(),
      isAdmin: z.literal(true).exactOptional(),
    }),
  ),
  heardAtMs: z.record(z.string(), TimeMs),
});

export class ClusterNotes {
  readonly #file: string;
  readonly #invitations: z.infer<typeof Notes>["invitations"];
  readonly #heardAtMs: Map<string, number>;
  /** The file's present text, so that the file is written only when something has changed. */
  #written: string;

  private constructor(file: string, notes: Omit<z.infer<typeof Notes>, "format">) {
    this.#file = file;
    this.#invitations = notes.invitations;
    this.#heardAtMs = new Map(Object.entries(notes.heardAtMs));
    this.#written = JSON.stringify(notes);
  }

  /**
   * Reads the notes beside the cluster's file. If the notes are damaged, starts with empty ones. No invitation then
   * gives admin rights.
   */
  static async load(clusterFile: string, log: Log): Promise<ClusterNotes> {
    const file = clusterFile.replace(/(?:\.json)?$/, "-notes.json");
    const found = await readPrivate(file, Notes).catch(({ message }: Error) => {
      log.warn("the notes on invitations and members cannot be read, and start empty", { reason: message });
      return undefined;
    });
    const { invitations = {}, heardAtMs = {} } = found ?? {};
    return new ClusterNotes(file, { invitations, heardAtMs });
  }

  /** Returns the invitation together with the notes about it: who made it, and when. */
  of(invitation: Invitation): Invitation {
    return { ...invitation, ...this.#invitations[invitationId(invitation)] };
  }

  heard(host: string, nowMs: number): void {
    if (!this.#heardAtMs.has(host)) this.#heardAtMs.set(host, nowMs);
  }

  /** When this host heard that `host` was admitted; undefined if an earlier version did not note it. */
  heardAtMs(host: string): number | undefined {
    return this.#heardAtMs.get(host);
  }

  /** Writes the notes if they have changed. They are safely on the disk when this resolves. */
  async write(invitations: readonly Invitation[]): Promise<void> {
    const made = invitations.map((each) => {
      const { madeAtMs, madeBy, isAdmin } = each;
      return [invitationId(each), { madeAtMs, madeBy, isAdmin }];
    });
    const notes = {
      invitations: Object.fromEntries(made),
      heardAtMs: Object.fromEntries(this.#heardAtMs),
    };
    const text = JSON.stringify(notes);
    if (text === this.#written) return;
    await replaceFile(this.#file, `${JSON.stringify({ format: FORMAT, ...notes })}\n`);
    this.#written = text;
  }
}
