/**
 * The functions of libbpf that we use to load an eBPF program into the kernel. Every Debian has this library, because
 * `ip` needs it, and it adapts a program to the running kernel. The calls run in this process: all are quick, and
 * none waits for a disk.
 */

import { closeSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { constants } from "node:os";

type Koffi = typeof import("koffi");

const BPF_MAP_TYPE_ARRAY = 2;
const BPF_F_INNER_MAP = 1 << 12;
/** The layout of libbpf's `struct bpf_map_create_opts`: its size, and the offset of its field `map_flags`. */
const MAP_OPTIONS = { sizeBytes: 48, flagsOffset: 28 } as const;

/**
 * The calls that load and read eBPF programs and maps. File descriptors that they return belong to this process:
 * close them with `closeSync`. Every failure throws an Error that names the call.
 */
export interface Bpf {
  /**
   * Loads the compiled eBPF object, attaches its program `program` in the kernel, and gives the attachment and the
   * maps names in the file system ("pins" them). Pinned objects stay when this process ends.
   */
  attach(object: Buffer, program: string, pins: Pins): void;
  /** Creates an eBPF array that can be stored in a map of maps. */
  createArray(name: string, options: { valueBytes: number; entries: number }): number;
  pin(fd: number, path: string): void;
  open(path: string): number;
  get(fd: number, key: number, value: Buffer): boolean;
  set(fd: number, key: number, value: number): void;
  delete(fd: number, key: number): void;
  /** The kernel's id of a map. */
  idOf(fd: number): number;
  /** How often the kernel has skipped the program of this link, because it was already running on the same processor. */
  missesOf(link: number): number;
}

export type Pins = { link: string; maps: Readonly<Record<string, string>> };

let loaded: Bpf | undefined;

/** Returns the library, which is loaded at the first call. Throws if this host does not have it. */
export function libbpf(): Bpf {
  loaded ??= load();
  return loaded;
}

function load(): Bpf {
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const library = koffi.load("libbpf.so.1");
  const call = (declaration: string) => library.func(declaration);
  // Turn off libbpf's messages. It would print them to stderr, among the lines of our log.
  call("void *libbpf_set_print(void *print)")(null);
  const mapCreate = call(
    "int bpf_map_create(int type, const char *name, uint32_t keyBytes, uint32_t valueBytes, uint32_t entries, const void *options)",
  );
  const objPin = call("int bpf_obj_pin(int fd, const char *path)");
  const objGet = call("int bpf_obj_get(const char *path)");
  const lookup = call("int bpf_map_lookup_elem(int fd, const void *key, _Out_ void *value)");
  const update = call("int bpf_map_update_elem(int fd, const void *key, const void *value, uint64_t flags)");
  const remove = call("int bpf_map_delete_elem(int fd, const void *key)");
  const programById = call("int bpf_prog_get_fd_by_id(uint32_t id)");
  const { errno } = constants;

  const checked = (what: string, result: number): number => {
    if (result >= 0) return result;
    const name = Object.entries(errno).find(([, value]) => value === -result)?.[0] ?? `errno ${-result}`;
    throw new Error(`${what}: ${name}`);
  };
  const pin = (fd: number, path: string): void => void checked(`bpf_obj_pin ${path}`, objPin(fd, path));
  return {
    attach: attachWith(koffi, call, { checked, pin }),
    pin,
    createArray: (name, { valueBytes, entries }) => {
      const options = Buffer.alloc(MAP_OPTIONS.sizeBytes);
      options.writeBigUInt64LE(BigInt(MAP_OPTIONS.sizeBytes));
      options.writeUInt32LE(BPF_F_INNER_MAP, MAP_OPTIONS.flagsOffset);
      return checked("bpf_map_create", mapCreate(BPF_MAP_TYPE_ARRAY, name, 4, valueBytes, entries, options));
    },
    open: (path) => checked(`bpf_obj_get ${path}`, objGet(path)),
    get: (fd, key, value) => {
      const result = lookup(fd, u32(key), value);
      if (result === -errno.ENOENT) return false;
      checked("bpf_map_lookup_elem", result);
      return true;
    },
    set: (fd, key, value) => void checked("bpf_map_update_elem", update(fd, u32(key), u32(value), 0)),
    delete: (fd, key) => {
      const result = remove(fd, u32(key));
      if (result !== -errno.ENOENT) checked("bpf_map_delete_elem", result);
    },
    idOf: (fd) => numberOf(fd, "map_id"),
    missesOf: (link) => {
      const program = checked("bpf_prog_get_fd_by_id", programById(numberOf(link, "prog_id")));
      try {
        return numberOf(program, "recursion_misses");
      } finally {
        closeSync(program);
      }
    },
  };
}

/** Reads a field of the kernel's description of an eBPF object. */
function numberOf(fd: number, field: string): number {
  const info = readFileSync(`/proc/self/fdinfo/${fd}`, "latin1");
  const [, digits] = new RegExp(`^${field}:\\s*(\\d+)`, "m").exec(info) ?? [];
  if (digits === undefined) throw new Error(`the kernel does not report the ${field} of an eBPF object`);
  return Number(digits);
}

type Declare = (declaration: string) => (...parameters: unknown[]) => unknown;

type Shared = { checked(what: string, result: number): number; pin(fd: number, path: string): void };

function attachWith(koffi: Koffi, call: Declare, { checked, pin }: Shared) {
  const openObject = call("void *bpf_object__open_mem(const void *bytes, size_t size, const void *options)");
  const loadObject = call("int bpf_object__load(void *object)");
  const closeObject = call("void bpf_object__close(void *object)");
  const findProgram = call("void *bpf_object__find_program_by_name(void *object, const char *name)");
  const findMap = call("int bpf_object__find_map_fd_by_name(void *object, const char *name)");
  const attach = call("void *bpf_program__attach(void *program)");
  const linkFd = call("int bpf_link__fd(void *link)");
  const endLink = call("int bpf_link__destroy(void *link)");
  const found = <T>(what: string, pointer: T): NonNullable<T> => {
    if (pointer === null || pointer === undefined) return checked(what, -koffi.errno()) as never;
    return pointer;
  };

  return (bytes: Buffer, name: string, pins: Pins): void => {
    const object = found("bpf_object__open", openObject(bytes, bytes.length, null));
    try {
      checked("bpf_object__load", Number(loadObject(object)));
      const program = found(name, findProgram(object, name));
      const link = found("bpf_program__attach", attach(program));
      try {
        pin(Number(linkFd(link)), pins.link);
      } finally {
        // Give up this process's reference to the attached program. The program stays attached, because it is pinned.
        endLink(link);
      }
      for (const [map, path] of Object.entries(pins.maps))
        pin(checked(map, Number(findMap(object, map))), path);
    } finally {
      closeObject(object);
    }
  };
}

/** Opens the pinned eBPF object at `path`, calls `use` with its descriptor, and closes it. */
export function withPinned<T>(path: string, use: (fd: number) => T): T {
  const fd = libbpf().open(path);
  try {
    return use(fd);
  } finally {
    closeSync(fd);
  }
}

function u32(value: number): Buffer {
  const bytes = Buffer.alloc(4);
  bytes.writeUInt32LE(value);
  return bytes;
}
