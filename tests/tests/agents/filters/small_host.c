// A preloaded library. The host seems to have 2 GiB of memory. While the file that FAIL_LOADS names
// exists, the agent is killed when it has replaced the filters of a tunnel but not of all ports.

#define _GNU_SOURCE
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/sysinfo.h>
#include <unistd.h>

int sysinfo(struct sysinfo *info) {
  int result = syscall(SYS_sysinfo, info);
  info->totalram = (2UL << 30) / info->mem_unit;
  return result;
}

ssize_t sendto(int fd, const void *data, size_t length, int flags, const void *to, unsigned size) {
  const char filter[] = "weft_balance_port";
  if (memmem(data, length, filter, strlen(filter)) && !access(getenv("FAIL_LOADS"), F_OK))
    raise(SIGKILL);
  return syscall(SYS_sendto, fd, data, length, flags, to, size);
}

ssize_t send(int fd, const void *data, size_t length, int flags) {
  return sendto(fd, data, length, flags, 0, 0);
}
