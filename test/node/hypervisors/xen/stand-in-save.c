/*
 * Stands in for both sides of the save helper. Built as a program, it is `xl migrate`. Built as a library, it is libxc.
 * It works in the program's folder: the stream consists of the files `head`, `pass` for each pass, and `tail`. The file
 * `dirty` has the number of dirty pages. What would change the guest is appended to `calls`, and
 * `helper` gets the helper's process id.
 */

#include <libgen.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

struct stats { unsigned iteration; unsigned long written; long dirty; };
struct callbacks {
  int (*suspend)(void *);
  int (*policy)(struct stats, void *);
  void *checkpoints[3];
  int (*logdirty)(uint32_t, unsigned, void *);
  void *data;
};

static void note(const char *call, int value) {
  FILE *file = fopen("calls", "a");
  fprintf(file, "%s %d\n", call, value);
  fclose(file);
}

static int copy(const char *name, int fd) {
  static char bytes[1 << 16];
  FILE *file = fopen(name, "r");
  size_t length = fread(bytes, 1, sizeof bytes, file);
  fclose(file);
  return write(fd, bytes, length) == length;
}

void *xtl_createlogger_stdiostream(void) { return stderr; }
void *xc_interface_open(void) { return stdin; }

long xc_logdirty_control(void *xen, uint32_t domid, int op, void *bitmap, long pages, int mode, uint32_t *stats) {
  FILE *file = fopen("dirty", "r");
  int found = fscanf(file, "%u", &stats[1]);
  fclose(file);
  return found == 1 && op == 12 ? 0 : -1;
}

int xc_shadow_control(void *xen, uint32_t domid, int op, void *mb, int mode) {
  if (chdir(getenv("LD_LIBRARY_PATH"))) return -1;
  note(op == 0 ? "log off" : "shadow", domid);
  return 0;
}

/* Like libxc, it asks before and after each pass. */
int xc_domain_save(void *xen, int fd, uint32_t domid, int flags, struct callbacks *to) {
  FILE *file = fopen("helper", "w");
  fprintf(file, "%d", getpid());
  fclose(file);
  int decision = to->logdirty(domid, 1, 0);
  for (unsigned pass = 0; decision == 0; pass++) {
    decision = to->policy((struct stats){pass, 0, 1}, 0);
    if (decision >= 0 && !copy("pass", fd)) decision = -1;
    if (decision == 0) decision = to->policy((struct stats){pass + 1, 0, -1}, 0);
  }
  int is_saved = decision == 1 && to->suspend(0) && copy("pass", fd);
  to->logdirty(domid, 0, 0);
  return is_saved ? 0 : -1;
}

static int run_helper(const char *helper, int stream) {
  int input[2], output[2], values[2], result = -1;
  uint16_t head[2];
  if (pipe(input) || pipe(output)) return 0;
  if (fork() == 0) {
    dup2(input[0], 0);
    dup2(output[1], 1);
    dup2(stream, 20);
    setenv("LD_LIBRARY_PATH", ".", 1);
    execl(helper, helper, "--save-domain", "20", "0", "7", "1", getenv("CALLBACKS") ?: "136", "0", NULL);
    _exit(1);
  }
  close(output[1]);
  while (read(output[0], head, 4) == 4 && read(output[0], values, head[0] - 2) >= 0) {
    int answer = head[1] == 3;
    if (head[1] == 3) note("suspend", 1);
    if (head[1] == 7) note("logdirty", values[1]);
    if (head[1] == 10) result = values[0];
    if (write(input[1], &answer, 4) != 4) return 0;
  }
  return result == 0;
}

int main(int count, char **args) {
  const char *helper = getenv("LIBXL_SAVE_HELPER");
  if (chdir(dirname(args[0]))) return 1;
  int stream = fileno(popen(args[count - 1], "w"));
  if (copy("head", stream) && (helper ? run_helper(helper, stream) : copy("pass", stream)) && copy("tail", stream))
    pause();
  return 1;
}
