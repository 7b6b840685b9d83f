/*
 * A library that is preloaded into the QEMU of a nested host. QEMU's emulation of SVM raises an interrupt without its
 * big lock if a guest writes CR8 while an interrupt waits, and then aborts. UEFI firmware writes CR8 in each timer tick.
 *
 * This takes the lock. It has an effect only where the emulator is a module, as in Debian 12's QEMU 7.2.
 */

#include <dlfcn.h>
#include <stdbool.h>

#define MODULE "/usr/lib/x86_64-linux-gnu/qemu/accel-tcg-x86_64.so"

bool qemu_mutex_iothread_locked(void) __attribute__((weak));
void qemu_mutex_lock_iothread_impl(const char *file, int line) __attribute__((weak));
void qemu_mutex_unlock_iothread(void) __attribute__((weak));

void tcg_handle_interrupt(void *cpu, int mask)
{
	static void (*original)(void *, int);
	bool must_lock = qemu_mutex_iothread_locked && !qemu_mutex_iothread_locked();
	if (must_lock) qemu_mutex_lock_iothread_impl(__FILE__, __LINE__);
	if (!original) original = dlsym(dlopen(MODULE, RTLD_LAZY | RTLD_NOLOAD), __func__);
	original(cpu, mask);
	if (must_lock) qemu_mutex_unlock_iothread();
}
