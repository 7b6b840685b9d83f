/*
 * Stands in for Xen's library libxenctrl. It reads Xen's domains from the file `domains`, one a line: domid, flags, and the
 * octet that fills its UUID. It appends the calls that change something to the file `calls`.
 */

#include <stdint.h>
#include <stdio.h>
#include <string.h>

/* The beginning of xen_domctl_getdomaininfo. */
struct facts {
  uint16_t domid, padding;
  uint32_t flags;
  uint64_t pages[5], shared_frame, cpu_time;
  uint32_t vcpus[2], label;
  uint8_t uuid[16];
};

static void note(const char *call, unsigned first, unsigned second) {
  FILE *file = fopen("calls", "a");
  fprintf(file, "%s %u %u\n", call, first, second);
  fclose(file);
}

void *xc_interface_open(void) { return stdin; }

int xc_domain_getinfolist(void *xen, uint32_t from, unsigned most, struct facts *facts) {
  FILE *file = fopen("domains", "r");
  unsigned domid, flags, octet, found = 0;
  while (!found && fscanf(file, "%u %u %x", &domid, &flags, &octet) == 3) {
    if (domid < from) continue;
    *facts = (struct facts){.domid = domid, .flags = flags};
    memset(facts->uuid, octet, sizeof facts->uuid);
    found = 1;
  }
  fclose(file);
  return found;
}

int xc_domain_pause(void *xen, uint32_t domid) {
  note("pause", domid, 0);
  return 0;
}

int xc_watchdog(void *xen, uint32_t timer, uint32_t seconds) {
  note("watchdog", timer, seconds);
  return timer == 0 ? 2 : 0;
}
