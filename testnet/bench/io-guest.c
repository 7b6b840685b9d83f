/*
 * A guest that loads its virtio disk about as fast as a KVM guest, although it is emulated. It has no operating system,
 * needs some 100 instructions for a request, and sleeps until the interrupt.
 *
 * It takes commands on its serial line. "DEPTH FIRST BITS COUNT" and a letter make COUNT requests of 4 KiB, in a random
 * order, to the 2^BITS blocks from FIRST on:
 *
 *     r  read      w  write      f  write, then flush      x  write bytes that do not compress
 *
 * "s" ends that early. At its end, and for "?", the guest prints how many requests are done, and how many have failed.
 */

typedef unsigned u32;
typedef unsigned short u16;
typedef unsigned char u8;

/* The boot sector loads the rest, and enters protected mode. An interrupt only wakes the guest. */
asm(".code16\n"
    ".globl _start\n"
    "_start: xor %ax,%ax; mov %ax,%ds; mov $sectors,%si; mov $0x42,%ah; int $0x13\n"
    "        cli; lgdt gdt; mov $1,%eax; mov %eax,%cr0; ljmp $8,$wide\n"
    "sectors: .word 16,15,0x7e00,0; .quad 1\n"
    "gdt:    .word 23; .long gdt; .word 0; .quad 0xcf9b000000ffff,0xcf93000000ffff\n"
    ".code32\n"
    "wide:   mov $16,%ax; mov %ax,%ds; mov %ax,%es; mov %ax,%ss; mov $0x80000,%esp; call run\n"
    "typed:  movb $1,0x80000\n"
    "woken:  andl $~0x200,8(%esp); iret\n"
    ".org 510; .word 0xaa55");
extern char typed[], woken[];

#define AT(type, address) ((volatile type *)(address))
#define OUT(type, port, value) asm volatile("out %0,%1" ::"a"((type)(value)), "d"((u16)(port)) : "memory")
#define IN(type, port) ({ type v; asm volatile("in %1,%0" : "=a"(v) : "d"((u16)(port)) : "memory"); v; })
#define INLINE static inline __attribute__((always_inline))

/* No variable shares a page with code: the emulator would translate that code again after each write. */
enum {
  HAS_INPUT = 0x80000,
  INTERRUPTS = 0x81000,
  DESCRIPTORS = 0x200000,
  OFFERED = 0x201000,
  USED = 0x202000,
  HEADERS = 0x203000,
  STATUSES = 0x204000,
  WRITTEN_DATA = 0x400000,
  READ_DATA = 0x600000,
};
enum { SERIAL = 0x3f8, SERIAL_STATUS = 0x3fd };
enum { READ = 0, WRITE = 1, FLUSH = 4 };

struct load {
  u32 words[4], word;
  u32 kind, first, bits, left;
  /* `idle` and `flushing` have a bit for each of the 32 requests. */
  u32 busy, idle, flushing;
  u32 done, errors, number, random;
  u16 offered, seen;
};

static void put(char c) {
  while (!(IN(u8, SERIAL_STATUS) & 32)) continue;
  OUT(u8, SERIAL, c);
}

static void say(u32 n) {
  if (n > 9) say(n / 10);
  put('0' + n % 10);
}

static void report(struct load *load) {
  say(load->done);
  put(' ');
  say(load->errors);
  put('\n');
}

static void scramble(struct load *load, u32 address, u32 blocks) {
  u32 x = load->random;
  for (u32 i = 0; i < blocks * 1024; i++) {
    x ^= x << 13;
    x ^= x >> 17;
    x ^= x << 5;
    AT(u32, address)[i] = x;
  }
  load->random = x;
}

static u32 pci(u32 slot, u32 at) {
  OUT(u32, 0xcf8, 0x80000000 | slot << 11 | at);
  return IN(u32, 0xcfc);
}

/* Lets the disk and the serial line interrupt. */
static void start_interrupts(u32 disk_line) {
  for (u32 i = 0; i < 48; i++) {
    AT(u32, INTERRUPTS)[2 * i] = 8 << 16 | (u32)(i == 36 ? typed : woken);
    AT(u32, INTERRUPTS)[2 * i + 1] = 0x8e00;
  }
  u16 table[3] = {48 * 8 - 1, INTERRUPTS & 0xffff, INTERRUPTS >> 16};
  asm volatile("lidt %0" ::"m"(table));
  u32 mask = ~(1 << disk_line | 16 | 4);
  for (u32 i = 0; i < 2; i++) {
    u32 controller = i ? 0xa1 : 0x21;
    OUT(u8, controller - 1, 17);
    OUT(u8, controller, 32 + 8 * i);
    OUT(u8, controller, i ? 2 : 4);
    OUT(u8, controller, 3);
    OUT(u8, controller, mask >> 8 * i);
  }
  OUT(u8, SERIAL + 3, 3);
  OUT(u8, SERIAL + 4, 8);
  OUT(u8, SERIAL + 1, 1);
}

/* Starts a legacy virtio disk with flushes, and so with a write cache. */
static void start_disk(u32 port) {
  for (u32 i = 0; i < 1 << 14; i++) AT(u32, DESCRIPTORS)[i] = 0;
  OUT(u8, port + 18, 0);
  OUT(u8, port + 18, 3);
  OUT(u32, port + 4, 1 << 9);
  OUT(u16, port + 14, 0);
  OUT(u32, port + 8, DESCRIPTORS >> 12);
  OUT(u8, port + 18, 7);
}

static void obey(struct load *load, u8 c) {
  u32 *words = load->words;
  if (c == '?') report(load);
  else if (c == 's') load->left = 0;
  else if (c == ' ') load->word++;
  else if (c <= '9') words[load->word] = words[load->word] * 10 + c - '0';
  else {
    load->kind = c;
    load->idle = ~0u >> (32 - words[0]);
    load->first = words[1];
    load->bits = words[2];
    load->left = words[3];
    load->word = words[0] = words[1] = words[2] = words[3] = load->done = 0;
  }
}

INLINE void take_answer(struct load *load) {
  u32 i = AT(u32, USED + 4)[2 * (load->seen++ & 255)] / 3;
  load->errors += AT(u8, STATUSES)[i] != 0;
  if (load->kind == 'f' && AT(u32, HEADERS)[4 * i] == WRITE) {
    load->flushing |= 1 << i;
    return;
  }
  load->done++;
  load->busy--;
  load->idle |= 1 << i;
}

/* A permutation, so no block comes twice before all have come. */
INLINE u32 next_block(struct load *load) {
  u32 all = (1 << load->bits) - 1;
  u32 x = ++load->number * 0x9e3779b1 & all;
  x ^= x >> load->bits / 2;
  return load->first + (x * 0x85ebca6b & all);
}

INLINE void offer_request(struct load *load) {
  u32 is_flush = load->flushing != 0, is_read = load->kind == 'r';
  u32 i = __builtin_ctz(is_flush ? load->flushing : load->idle);
  u32 data = (is_read ? READ_DATA : WRITTEN_DATA) + 4096 * i;
  volatile u32 *header = AT(u32, HEADERS + 16 * i);
  header[0] = is_flush ? FLUSH : is_read ? READ : WRITE;
  header[2] = is_flush ? 0 : next_block(load) * 8;
  if (is_flush) load->flushing &= ~(1 << i);
  else {
    load->idle &= ~(1 << i);
    load->left--;
    load->busy++;
    if (load->kind == 'x') scramble(load, data, 1);
    *AT(u32, data) = load->number;
  }
  /* Three descriptors: address, length, and flags with the next one's index. A flush skips the data. */
  volatile u32 *d = AT(u32, DESCRIPTORS + 48 * i);
  d[0] = (u32)header, d[2] = 16, d[3] = 1 | (3 * i + 1 + is_flush) << 16;
  d[4] = data, d[6] = 4096, d[7] = (is_read ? 3 : 1) | (3 * i + 2) << 16;
  d[8] = STATUSES + i, d[10] = 1, d[11] = 2;
  AT(u16, OFFERED)[2 + (load->offered++ & 255)] = 3 * i;
}

void run(void) {
  struct load load = {.random = 1};
  volatile u16 *offered = AT(u16, OFFERED), *used = AT(u16, USED);
  u32 slot = 0;
  while (pci(slot, 0) != 0x10011af4) slot++;
  u32 port = pci(slot, 16) & ~3;
  start_interrupts(pci(slot, 60) & 15);
  start_disk(port);
  scramble(&load, WRITTEN_DATA, 32);
  report(&load);
  for (;;) {
    if (*AT(u8, HAS_INPUT)) {
      *AT(u8, HAS_INPUT) = 0;
      while (IN(u8, SERIAL_STATUS) & 1) obey(&load, IN(u8, SERIAL));
    }
    while (load.seen != used[1]) take_answer(&load);
    while (load.flushing || (load.left && load.idle)) offer_request(&load);
    if (offered[1] != load.offered) {
      offered[1] = load.offered;
      __sync_synchronize();
      if (!(used[0] & 1)) OUT(u16, port + 16, 0);
    }
    if (load.kind && !load.left && !load.busy) {
      load.kind = 0;
      report(&load);
    }
    /* The disk may interrupt only while the guest sleeps. */
    offered[0] = 0;
    __sync_synchronize();
    if (load.seen == used[1]) {
      asm volatile("sti; hlt; cli" ::: "memory");
      offered[0] = 1;
      IN(u8, port + 19);
    }
    offered[0] = 1;
  }
}
