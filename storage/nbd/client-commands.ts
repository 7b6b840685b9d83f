/** Has a method for each command of the NBD protocol. Subclasses say how a request is sent. */
import { NBD_CMD, NBD_CMD_FLAG } from "./constants.ts";
import type { StatusExtent } from "./metadata-contexts.ts";

/** A request to the server. The `data` of a write must not change until the server has answered. */
export type NbdRequest = {
  /** The number of the command: one of NBD_CMD. */
  readonly command: number;
  /** The flags of the command: bits of NBD_CMD_FLAG. */
  readonly flags: number;
  readonly offset: number;
  readonly length: number;
  readonly data?: Uint8Array;
};

export type NbdAnswer = {
  /** The data that a READ returned; undefined for other commands. */
  readonly data: Buffer | undefined;
  /**
   * What a BLOCK_STATUS returned: extents by the name of their metadata context. They may cover less than the
   * requested range.
   */
  readonly extents: ReadonlyMap<string, readonly StatusExtent[]>;
};

/**
 * Has a method for each NBD command. A method that fails rejects with `NbdError`; `NBD_REPLY_ERROR` has the server's
 * error number.
 */
export abstract class NbdCommands {
  abstract submit(request: NbdRequest): Promise<NbdAnswer>;

  async read(offset: number, length: number): Promise<Buffer> {
    const { data } = await this.submit({ command: NBD_CMD.READ, flags: 0, offset, length });
    return data!;
  }

  async write(offset: number, data: Uint8Array, { fua = false }: { fua?: boolean } = {}): Promise<void> {
    const flags = fua ? NBD_CMD_FLAG.FUA : 0;
    await this.submit({ command: NBD_CMD.WRITE, flags, offset, length: data.length, data });
  }

  /** Puts all writes on disk that were answered before this call. */
  async flush(): Promise<void> {
    await this.submit({ command: NBD_CMD.FLUSH, flags: 0, offset: 0, length: 0 });
  }

  async trim(offset: number, length: number, { fua = false }: { fua?: boolean } = {}): Promise<void> {
    await this.submit({ command: NBD_CMD.TRIM, flags: fua ? NBD_CMD_FLAG.FUA : 0, offset, length });
  }

  async writeZeroes(
    offset: number,
    length: number,
    options: { fua?: boolean; noHole?: boolean } = {},
  ): Promise<void> {
    const flags =
      (options.fua === true ? NBD_CMD_FLAG.FUA : 0) | (options.noHole === true ? NBD_CMD_FLAG.NO_HOLE : 0);
    await this.submit({ command: NBD_CMD.WRITE_ZEROES, flags, offset, length });
  }

  async blockStatus(
    offset: number,
    length: number,
    { requestOne = false }: { requestOne?: boolean } = {},
  ): Promise<ReadonlyMap<string, readonly StatusExtent[]>> {
    const flags = requestOne ? NBD_CMD_FLAG.REQ_ONE : 0;
    const { extents } = await this.submit({ command: NBD_CMD.BLOCK_STATUS, flags, offset, length });
    return extents;
  }
}
