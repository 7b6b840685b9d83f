/**
 * Connects the data process with the command that has an export file (offline seeding). The daemon never opens the
 * file: it may not see the user's folders, a USB disk that hangs must not hold up guests, and the passphrase stays in
 * the command. The data process listens on a socket in its run folder, the command connects, and the data process calls
 * the command's methods.
 */

import { connect, type Socket } from "node:net";
import { deserialize, serialize } from "node:v8";
import type { Reserve } from "../../../storage/files/free-space.ts";
import { Rpc, type RpcPort } from "../../system/rpc.ts";
import type { Contents, Ending, Piece, PieceHead } from "./format.ts";

/** The command's methods for an export, in the order of their calls. All throw COURIER_FILE. */
export type ExportTarget = {
  /** Creates the file, or checks that the file of an earlier attempt has the same disks. */
  begin(contents: Contents, reserves?: readonly Reserve[]): Promise<void>;
  /** Returns the next pieces that an earlier attempt has written; undefined when there are no more. */
  kept(): Promise<readonly PieceHead[] | undefined>;
  /** Appends a piece. Pieces are stored in call order. `leftBytes` is only for the progress display. */
  append(piece: Piece, leftBytes: number): Promise<void>;
  /** Tells the command that the export goes on, although there is nothing to append. */
  progress(leftBytes: number): Promise<void>;
  /** Resolves when the file is complete, and on its disk. */
  finish(contents: Contents, ending: Ending): Promise<void>;
};

/** The result of `next` at the file's end. `isIntact`: no damaged or missing data was skipped. */
export type Trailer = { isIntact: boolean };

/** The command's methods for an import. All throw COURIER_FILE. */
export type ImportSource = {
  /** `ending` is undefined for an incomplete file that is being salvaged. */
  describe(): Promise<{ contents: Contents; ending: Ending | undefined }>;
  next(): Promise<readonly PieceHead[] | Trailer>;
  /**
   * Returns the blocks of a piece from the last result of `next`; undefined if they are damaged and must be skipped.
   */
  data(index: number): Promise<Uint8Array | undefined>;
};

const LENGTH_BYTES = 4;
const MESSAGE_BYTES_MAX = 16 << 20;

/**
 * Lets the data process call the methods of `file`: an export's, an import's or a restore's. Returns a function that
 * disconnects.
 */
export function offerFile(socketPath: string, file: object): () => void {
  const socket = connect(socketPath);
  new Rpc(portOf(socket), file);
  return () => void socket.destroy();
}

export function portOf(socket: Socket): RpcPort {
  // A "close" event follows, which ends all calls.
  socket.on("error", () => undefined);
  return {
    post(message) {
      const bytes = serialize(message);
      const length = Buffer.allocUnsafe(LENGTH_BYTES);
      length.writeUInt32BE(bytes.length);
      socket.write(length);
      socket.write(bytes);
    },
    onMessage(listener) {
      let length: number | undefined;
      socket.on("readable", () => {
        for (;;) {
          const bytes: Buffer | null = socket.read(length ?? LENGTH_BYTES);
          // At its end, a stream also returns fewer bytes than were asked for.
          if (bytes === null || bytes.length < (length ?? LENGTH_BYTES)) return;
          const isLength = length === undefined;
          length = isLength ? bytes.readUInt32BE() : undefined;
          if (length === 0 || (length ?? 0) > MESSAGE_BYTES_MAX) return void socket.destroy();
          try {
            if (!isLength) listener(deserialize(bytes));
          } catch {
            return void socket.destroy();
          }
        }
      });
    },
    onClose: (listener) => void socket.once("close", listener),
  };
}
