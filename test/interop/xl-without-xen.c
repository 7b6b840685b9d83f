/*
 * Replaces Xen's libraries, so that xl and xenstored run on a machine without Xen. Pretends that Xen runs one domain, and
 * answers all other questions with empty results.
 */

#include <stdint.h>
#include <string.h>
#include <sys/eventfd.h>

#define DOMAIN 7
#define RUNNING (1 << 5)

static char handle[4096];

/* The beginning of xc_domaininfo_t. */
struct domain_info {
	uint16_t domain, padding;
	uint32_t flags;
	uint64_t counts[7];
	uint32_t vcpus, vcpu_id_max, label;
	uint8_t uuid[16];
};

void *xc_interface_open(void *logger, void *other, unsigned flags) { return handle; }
int xc_interface_close(void *xch) { return 0; }
int xc_version(void *xch, int what, void *answer) { return 0; }
/* Xen 4.19 and later ask for these texts one by one. */
char *xc_xenver_extraversion(void *xch) { return strdup(""); }
char *xc_xenver_capabilities(void *xch) { return strdup(""); }
char *xc_xenver_changeset(void *xch) { return strdup(""); }
char *xc_xenver_commandline(void *xch) { return strdup(""); }
char *xc_xenver_buildid(void *xch) { return strdup(""); }
int xc_get_max_cpus(void *xch) { return 8; }
int xc_physinfo(void *xch, void *info) { return 0; }
long xc_sharing_freed_pages(void *xch) { return 0; }
long xc_sharing_used_frames(void *xch) { return 0; }
int xc_flask_sid_to_context(void *xch, uint32_t sid, char *text, uint32_t size) { return 0; }
int xc_domain_get_native_protocol(void *xch, uint32_t domain) { return 0; }

int xc_domain_getinfolist(void *xch, uint32_t first, unsigned count, struct domain_info *info)
{
	if (first > DOMAIN) return 0;
	memset(info, 0, sizeof *info);
	info->domain = DOMAIN;
	info->flags = RUNNING;
	info->vcpus = 1;
	memset(info->uuid, 0x11, sizeof info->uuid);
	return 1;
}

void *xenevtchn_open(void *logger, unsigned flags) { return handle; }
int xenevtchn_bind_virq(void *xce, unsigned virq) { return 1; }
int xenevtchn_unmask(void *xce, unsigned port) { return 0; }

int xenevtchn_fd(void *xce)
{
	static int fd;
	if (fd == 0) fd = eventfd(0, 0);
	return fd;
}

/* Ignore the limit that xenstored sets for its open files, because a container may not allow it. */
int setrlimit(int resource, const void *limit) { return 0; }

#ifdef WITHOUT_XENSTORE
void *xs_open(unsigned long flags) { return handle; }
void xs_close(void *xsh) {}
#endif
