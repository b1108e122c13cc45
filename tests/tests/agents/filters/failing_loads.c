// A preloaded library. While the file that FAIL_LOADS names exists, loading one of Weft's eBPF
// programs fails with EPERM, as it does when locked memory is exhausted.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/bpf.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

// Probes of the kernel's features are shorter.
#define INSTRUCTIONS_MIN 30

static long (*real)(long, ...);

long syscall(long number, ...) {
  long a[6];
  va_list arguments;
  va_start(arguments, number);
  for (int i = 0; i < 6; i++) a[i] = va_arg(arguments, long);
  va_end(arguments);
  if (number == SYS_bpf && (int)a[0] == BPF_PROG_LOAD &&
      ((union bpf_attr *)a[1])->insn_cnt >= INSTRUCTIONS_MIN &&
      !access(getenv("FAIL_LOADS"), F_OK)) {
    errno = EPERM;
    return -1;
  }
  if (!real) real = dlsym(RTLD_NEXT, "syscall");
  return real(number, a[0], a[1], a[2], a[3], a[4], a[5]);
}
