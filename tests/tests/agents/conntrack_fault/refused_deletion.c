// A preloaded library. If the file that FAIL_LOADS names exists, the next request to delete a
// conntrack entry removes the file. It gets an address family that the kernel refuses.

#define _GNU_SOURCE
#include <linux/netfilter/nfnetlink_conntrack.h>
#include <linux/netlink.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define DELETE (NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_DELETE)
#define FAMILY_WITHOUT_CONNTRACK 17

ssize_t sendto(int fd, void *data, size_t length, int flags, const void *to, unsigned size) {
  struct nlmsghdr *header = data;
  if (length > NLMSG_HDRLEN && header->nlmsg_len == length && header->nlmsg_type == DELETE &&
      !unlink(getenv("FAIL_LOADS")))
    ((struct nfgenmsg *)NLMSG_DATA(header))->nfgen_family = FAMILY_WITHOUT_CONNTRACK;
  return syscall(SYS_sendto, fd, data, length, flags, to, size);
}

ssize_t send(int fd, void *data, size_t length, int flags) {
  return sendto(fd, data, length, flags, 0, 0);
}
