/**
 * The part of libvirt's RPC protocol that Sojourn uses. libvirt never changes these numbers. Its files
 * `remote_protocol.x`, `qemu_protocol.x` and `virkeepaliveprotocol.x` define them under the same names.
 *
 *     length | program | version | procedure | type | serial | status | arguments, result or error
 */

import * as xdr from "./xdr.ts";

const REMOTE = 0x20008086;
const QEMU = 0x20008087;
const KEEPALIVE = 0x6b656570;
const VERSION = 1;
export const HEADER_BYTES = 28;
/** libvirt's own limit. */
export const MESSAGE_BYTES_MAX = (32 << 20) + 4;

export const MESSAGE_TYPE = { call: 0, reply: 1, event: 2, stream: 3 } as const;
export const STATUS = { ok: 0, error: 1, continue: 2 } as const;

/** The program and the number of each procedure. Events are procedures that libvirt sends. */
const PROCEDURES = {
  CONNECT_OPEN: [REMOTE, 1],
  CONNECT_CLOSE: [REMOTE, 2],
  CONNECT_GET_VERSION: [REMOTE, 4],
  CONNECT_GET_CAPABILITIES: [REMOTE, 7],
  DOMAIN_CREATE_XML: [REMOTE, 10],
  DOMAIN_DEFINE_XML: [REMOTE, 11],
  DOMAIN_DESTROY: [REMOTE, 12],
  DOMAIN_GET_XML_DESC: [REMOTE, 14],
  DOMAIN_GET_AUTOSTART: [REMOTE, 15],
  DOMAIN_GET_VCPUS: [REMOTE, 20],
  DOMAIN_LOOKUP_BY_UUID: [REMOTE, 24],
  DOMAIN_RESUME: [REMOTE, 28],
  DOMAIN_SET_AUTOSTART: [REMOTE, 29],
  DOMAIN_SHUTDOWN: [REMOTE, 33],
  NETWORK_GET_XML_DESC: [REMOTE, 43],
  NETWORK_LOOKUP_BY_NAME: [REMOTE, 46],
  AUTH_LIST: [REMOTE, 66],
  AUTH_POLKIT: [REMOTE, 70],
  STORAGE_POOL_REFRESH: [REMOTE, 83],
  STORAGE_POOL_LOOKUP_BY_NAME: [REMOTE, 84],
  STORAGE_POOL_GET_XML_DESC: [REMOTE, 88],
  STORAGE_VOL_LOOKUP_BY_NAME: [REMOTE, 95],
  STORAGE_VOL_LOOKUP_BY_PATH: [REMOTE, 97],
  STORAGE_VOL_GET_INFO: [REMOTE, 98],
  STORAGE_VOL_GET_PATH: [REMOTE, 100],
  SECRET_LOOKUP_BY_UUID: [REMOTE, 141],
  DOMAIN_IS_PERSISTENT: [REMOTE, 151],
  NETWORK_IS_ACTIVE: [REMOTE, 152],
  CONNECT_GET_LIB_VERSION: [REMOTE, 157],
  NWFILTER_LOOKUP_BY_NAME: [REMOTE, 175],
  DOMAIN_HAS_MANAGED_SAVE_IMAGE: [REMOTE, 183],
  DOMAIN_SNAPSHOT_CREATE_XML: [REMOTE, 185],
  DOMAIN_SNAPSHOT_GET_XML_DESC: [REMOTE, 186],
  DOMAIN_SNAPSHOT_CURRENT: [REMOTE, 191],
  DOMAIN_CREATE_WITH_FLAGS: [REMOTE, 196],
  DOMAIN_GET_STATE: [REMOTE, 212],
  DOMAIN_MIGRATE_PREPARE_TUNNEL3: [REMOTE, 215],
  DOMAIN_MIGRATE_FINISH3: [REMOTE, 217],
  DOMAIN_SET_SCHEDULER_PARAMETERS_FLAGS: [REMOTE, 219],
  DOMAIN_UNDEFINE_FLAGS: [REMOTE, 231],
  DOMAIN_RESTORE_FLAGS: [REMOTE, 233],
  CONNECT_LIST_ALL_DOMAINS: [REMOTE, 273],
  DOMAIN_LIST_ALL_SNAPSHOTS: [REMOTE, 274],
  CONNECT_LIST_ALL_STORAGE_POOLS: [REMOTE, 281],
  CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY: [REMOTE, 316],
  DOMAIN_EVENT_CALLBACK_LIFECYCLE: [REMOTE, 318],
  CONNECT_GET_DOMAIN_CAPABILITIES: [REMOTE, 342],
  CONNECT_COMPARE_HYPERVISOR_CPU: [REMOTE, 393],
  CONNECT_BASELINE_HYPERVISOR_CPU: [REMOTE, 394],
  DOMAIN_LIST_ALL_CHECKPOINTS: [REMOTE, 413],
  DOMAIN_MONITOR_COMMAND: [QEMU, 1],
  DOMAIN_AGENT_COMMAND: [QEMU, 3],
  CONNECT_DOMAIN_MONITOR_EVENT_REGISTER: [QEMU, 4],
  DOMAIN_MONITOR_EVENT: [QEMU, 6],
  KEEPALIVE_PING: [KEEPALIVE, 1],
  KEEPALIVE_PONG: [KEEPALIVE, 2],
} as const;

export type Procedure = keyof typeof PROCEDURES;

export type Header<P = Procedure> = { procedure: P; type: number; serial: number; status: number };
/** `procedure` is undefined if Sojourn does not know it. */
export type Message = Header<Procedure | undefined> & { body: xdr.XdrReader };

/** `id`: libvirt's number of the running VM; -1 if it is off. */
export type DomainRef = { name: string; uuid: string; id: number };

const NAMES = new Map(
  Object.entries(PROCEDURES).map(([name, numbers]) => [numbers.join(), name as Procedure]),
);

export function encodeMessage(
  { procedure, type, serial, status }: Header,
  values: readonly Buffer[],
): Buffer {
  const [program, number] = PROCEDURES[procedure];
  const length = values.reduce((sum, value) => sum + value.length, HEADER_BYTES);
  return Buffer.concat([...[length, program, VERSION, number, type, serial, status].map(xdr.int), ...values]);
}

/** Splits the bytes of a connection into messages. */
export class MessageSplitter {
  #unread: Buffer = Buffer.alloc(0);

  /** Returns the messages that `chunk` completes. Throws a RangeError if the bytes are not libvirt's protocol. */
  push(chunk: Buffer): Message[] {
    this.#unread = this.#unread.length === 0 ? chunk : Buffer.concat([this.#unread, chunk]);
    const messages: Message[] = [];
    while (this.#unread.length >= 4) {
      const length = this.#unread.readUInt32BE();
      if (length < HEADER_BYTES || length > MESSAGE_BYTES_MAX)
        throw new RangeError(`a message from libvirt has an invalid length of ${length} bytes`);
      if (this.#unread.length < length) break;
      messages.push(decodeMessage(new xdr.XdrReader(this.#unread.subarray(4, length))));
      this.#unread = this.#unread.subarray(length);
    }
    return messages;
  }
}

function decodeMessage(body: xdr.XdrReader): Message {
  const [program, , number] = [body.int(), body.int(), body.int()];
  const procedure = NAMES.get([program, number].join());
  return { procedure, type: body.int(), serial: body.int(), status: body.int(), body };
}

/** Names a VM in a call. libvirt finds it by its UUID alone. */
export function domainArgument(uuid: string): Buffer {
  return Buffer.concat([xdr.string(""), xdr.uuid(uuid), xdr.int(0)]);
}

export function readDomainRef(reader: xdr.XdrReader): DomainRef {
  return { name: reader.string(), uuid: reader.uuid(), id: reader.int() };
}
