/**
 * The disks of a VM that this host has handed over to another one, after this host's daemon was restarted. No guest can
 * reach them here. They are only read, until the destination has every block.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Generation } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { ArrivalCounts, Attachment, Copies, FencedWrites, WrittenBlocks } from "./attachment.ts";

export class FencedAttachment implements Attachment {
  readonly generation: Generation;
  readonly way = "fenced";
  readonly witnesses = [];
  readonly #copies: Copies;

  constructor(copies: Copies, generation: Generation) {
    this.#copies = copies;
    this.generation = generation;
  }

  store(vbd: number): BlockStore {
    return this.#copies.store(vbd);
  }

  arrive(): Promise<void> {
    throw new Error("the disk has moved to another host, and cannot receive blocks here");
  }

  flush(): Promise<void> {
    return this.#copies.flush();
  }

  missing(): readonly BlockBitmap[] {
    return this.#copies.missing();
  }

  counts(): ArrivalCounts {
    return this.#copies.counts();
  }

  waitedFor(): readonly [] {
    return [];
  }

  waitForSpace(): readonly [] {
    return [];
  }

  stopWaiting(): void {}

  close(): Promise<void> {
    return this.#copies.close();
  }

  async beginWindow(): Promise<void> {}

  async endWindow(): Promise<void> {}

  async harvest(): Promise<void> {}

  async distrustChanged(): Promise<void> {}

  whileBooting(): Promise<void> {
    throw new Error("the disk has moved to another host, and no guest can boot from it here");
  }

  grow(): Promise<void> {
    throw new Error("the disk has moved to another host, and cannot be enlarged here");
  }

  startRounds(): readonly WrittenBlocks[] {
    throw new Error("the disk has moved to another host, and cannot be migrated from here");
  }

  takeRound(): readonly BlockBitmap[] {
    return this.#copies.missing();
  }

  roundOf(): undefined {}

  async expectFreeze(): Promise<void> {}

  stopRounds(): void {}

  async fence(): Promise<FencedWrites> {
    return { dirty: this.#copies.missing(), written: this.#copies.missing(), durable: Promise.resolve() };
  }

  unfence(): void {}

  written(): readonly BlockBitmap[] {
    return this.#copies.missing();
  }

  untrusted(): readonly (string | undefined)[] {
    return this.#copies.missing().map(() => undefined);
  }
}
