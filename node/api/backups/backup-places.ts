/**
 * Remembers this host's backup folders: those that schedules may write to, the terms of `backup --all`, and the states that
 * its backups have left in each folder.
 */

import { join } from "node:path";
import { z } from "zod";
import type { BackupTerms as Terms } from "../../../protocol/backup-schedule.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";
import type { BackupListing, FolderFacts } from "../../contract/api.ts";
import { pointId } from "../../contract/backup-steps.ts";
import { BackupTerms } from "../../contract/schemas/backup-schedules.ts";
import { FolderStates } from "../../contract/schemas/backups.ts";
import { LIST } from "../../formats/backup/backup-list.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { ApiDeps } from "../deps.ts";

/** A VM's latest folders are remembered, and for each the latest backups of other hosts that it has continued. */
const [FOLDERS_MAX, CONTINUED_MAX] = [8, 16];

const Permissions = z.object({
  /** `mount`: the mount point on which the folder was at its last backup. */
  folders: z.array(z.object({ folder: z.string(), mount: z.string().optional() })),
  all: BackupTerms.optional(),
});

const Listings = z.array(
  z.object({
    domain: z.string(),
    folder: z.string(),
    states: FolderStates,
    images: z.array(z.string()).default([]),
    continues: z.array(z.string()),
  }),
);

export type AllowedFolder = z.infer<typeof Permissions>["folders"][number];

type Deps = Pick<ApiDeps, "dataDir" | "log" | "hostName" | "placements">;

export class BackupPlaces {
  readonly #deps: Deps;
  readonly #permissions: JsonFile<z.infer<typeof Permissions>>;
  readonly #listings: JsonFile<z.infer<typeof Listings>>;

  constructor(deps: Deps) {
    this.#deps = deps;
    const open = <Value>(name: string, schema: z.ZodType<Value>, empty: Value): JsonFile<Value> => {
      const path = join(deps.dataDir, name);
      const onDamage = (error: unknown): void =>
        deps.log.warn("a list of backup folders cannot be read, and starts empty", {
          path,
          reason: messageOf(error),
        });
      return new JsonFile(path, { schema, empty, onDamage });
    };
    this.#permissions = open("backup-folders.json", Permissions, { folders: [] });
    this.#listings = open("backup-states.json", Listings, []);
  }

  get allowed(): string[] {
    return this.#permissions.read().folders.map(({ folder }) => folder);
  }

  /** Returns the innermost permission that covers the folder. */
  permissionFor(path: string): AllowedFolder | undefined {
    return this.#permissions
      .read()
      .folders.filter(({ folder }) => `${path}/`.startsWith(`${folder}/`))
      .toSorted((a, b) => b.folder.length - a.folder.length)[0];
  }

  /** Allowing a folder again also accepts the file system that it is on now. */
  allow(folder: string, isAllowed: boolean): Promise<void> {
    return this.#permissions.change(({ folders, all }) => ({
      folders: [...folders.filter((each) => each.folder !== folder), ...(isAllowed ? [{ folder }] : [])],
      all,
    }));
  }

  get all(): Terms | undefined {
    return this.#permissions.read().all;
  }

  setAll(all: Terms | undefined): Promise<void> {
    return this.#permissions.change(({ folders }) => ({ folders, all }));
  }

  /** Call this after each good backup into a folder. */
  async note(domain: string, folder: string, { states, images, former, mount }: FolderFacts): Promise<void> {
    const permitted = this.permissionFor(folder)?.folder;
    // A subfolder may be a mount point of its own, which says nothing about its neighbours.
    if (permitted !== undefined && mount !== undefined && `${permitted}/`.startsWith(`${mount}/`))
      await this.#permissions.change(({ folders, all }) => ({
        folders: folders.map((each) => (each.folder === permitted ? { ...each, mount } : each)),
        all,
      }));
    await this.#listings.change((listings) => {
      const before = listings.find((each) => each.folder === folder);
      const isOwn = former === undefined || before?.states.some((state) => pointId(state) === former);
      // Two hosts may back up the same recovery point, which must not count as outdated then.
      const continues = [...(before?.continues ?? []), ...(isOwn ? [] : [former])]
        .filter((id) => id !== newestIn(states))
        .slice(-CONTINUED_MAX);
      const others = listings.filter((each) => each !== before && this.#deps.placements.view(each.domain));
      const dropped = others.filter((each) => each.domain === domain).slice(0, 1 - FOLDERS_MAX);
      return [
        ...others.filter((each) => !dropped.includes(each)),
        { domain, folder, states, images, continues },
      ];
    });
  }

  /**
   * Marks this host's listings as outdated if one of `others` continues them. They then stay hidden when that host is gone,
   * and the folder may have lost their states.
   */
  noteContinued(domain: string, others: readonly BackupListing[]): Promise<void> {
    const continued = new Set(others.flatMap(({ continues }) => continues));
    return this.#listings.change((listings) =>
      listings.map((each) => {
        const newest = newestIn(each.states);
        if (each.domain !== domain || !continued.has(newest) || each.continues.includes(newest)) return each;
        return { ...each, continues: [...each.continues, newest].slice(-CONTINUED_MAX) };
      }),
    );
  }

  listingsOf(domain: string): BackupListing[] {
    return this.#listings
      .read()
      .filter((each) => each.domain === domain)
      .map(({ folder, states, continues }) => ({ hostName: this.#deps.hostName, folder, states, continues }));
  }

  /** Like `listingsOf`, without the backups that were deleted or are not mounted. */
  async presentListingsOf(domain: string): Promise<BackupListing[]> {
    const listings = this.listingsOf(domain);
    const missing = await this.missingAmong(listings.map(({ folder }) => folder!));
    return listings.filter(({ folder }) => !missing.includes(folder!));
  }

  /** Returns the folders that lack their list, or an image of this host's last backup there. */
  async missingAmong(folders: readonly string[]): Promise<string[]> {
    const images = new Map(this.#listings.read().map((each) => [each.folder, each.images]));
    const pathsOf = (folder: string): string[] =>
      [LIST, ...(images.get(folder) ?? [])].map((file) => join(folder, file));
    const present = new Set(await presentAmong(folders.flatMap(pathsOf)));
    return folders.filter((folder) => !pathsOf(folder).every((path) => present.has(path)));
  }
}

/** Leaves out what a host has seen in a shared folder that another host has written since. */
export function withoutOutdated(listings: readonly BackupListing[]): BackupListing[] {
  const continued = new Set(listings.flatMap(({ continues }) => continues));
  return listings.filter(({ states }) => !continued.has(newestIn(states)));
}

function newestIn(states: BackupListing["states"]): string {
  return states.length === 0 ? "" : pointId(states.at(-1)!);
}
