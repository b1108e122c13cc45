// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The port filter: drops frames from an endpoint whose source belongs to another endpoint or to the
// gateway. It is the first tc filter at the ingress of each bridge port, and its class id is the
// number of the port's network.
//
// It also records the unallocated addresses that endpoints try to resolve. When an endpoint on
// another host gets such an address, the agent answers at once, instead of at the next retry.
//
// `scripts/ebpf` compiles this.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define BIG16(x) __builtin_bswap16(x)

static void *(*const lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static long (*const update)(void *map, const void *key, const void *value,
                            __u64 flags) = (void *)BPF_FUNC_map_update_elem;
static long (*const load)(const struct __sk_buff *, __u32 at, void *to,
                          __u32 length) = (void *)BPF_FUNC_skb_load_bytes;

// Frames with more are dropped, because their source cannot be checked.
#define VLAN_TAGS_MAX 4
#define IPV6_HEADERS_MAX 8

#define ARP_SENDER_MAC 8
#define ARP_SENDER_IP 14
#define ARP_TARGET_IP 24
#define NEIGHBOUR_SOLICITATION 135
#define NEIGHBOUR_ADVERTISEMENT 136
#define DISCOVERY_TARGET 8
#define FRAGMENT_OFFSET BIG16(0xfff8)

// With a port: that port may use the address. With port 0: the address is allocated.
struct source {
  __u32 port;
  __u16 network;
  __u16 length; // 4, 6 or 16: IPv4, MAC or IPv6
  __u8 address[16];
};

struct {
  int (*type)[BPF_MAP_TYPE_HASH];
  struct source *key;
  __u8 *value;
  int (*max_entries)[131072];
  int (*map_flags)[BPF_F_NO_PREALLOC];
} sources SECTION(".maps");

struct {
  int (*type)[BPF_MAP_TYPE_LRU_HASH];
  struct source *key;
  __u8 *value;
  int (*max_entries)[4096];
} unresolved SECTION(".maps");

INLINE void note_target(struct __sk_buff *skb, __u32 at, __u16 length) {
  struct source target = {.network = skb->tc_classid, .length = length};
  __u8 nothing = 0;
  if (!load(skb, at, target.address, length) && !lookup(&sources, &target))
    update(&unresolved, &target, &nothing, BPF_ANY);
}

INLINE int may_use(struct __sk_buff *skb, struct source *source) {
  source->network = skb->tc_classid;
  source->port = skb->ifindex;
  if (lookup(&sources, source)) return 1;
  source->port = 0;
  return !lookup(&sources, source);
}

INLINE int address_allowed(struct __sk_buff *skb, __u32 at, __u16 length) {
  struct source source = {.length = length};
  if (load(skb, at, source.address, length)) return 0;
  __u8 *ip = source.address;
  // A link-local address that is derived from a MAC (EUI-64) belongs to the owner of that MAC.
  if (length == 16 && ip[0] == 0xfe && ip[1] == 0x80 && ip[11] == 0xff && ip[12] == 0xfe) {
    struct source mac = {.length = ETH_ALEN,
                         .address = {ip[8] ^ 2, ip[9], ip[10], ip[13], ip[14], ip[15]}};
    return may_use(skb, &mac);
  }
  return may_use(skb, &source);
}

// A neighbour solicitation claims its source address. An advertisement also claims its target.
INLINE int ipv6_allowed(struct __sk_buff *skb, __u32 at) {
  __u8 next;
  if (!address_allowed(skb, at + __builtin_offsetof(struct ipv6hdr, saddr), 16)) return 0;
  if (load(skb, at + __builtin_offsetof(struct ipv6hdr, nexthdr), &next, 1)) return 0;
  at += sizeof(struct ipv6hdr);
  for (int headers = 0; next != IPPROTO_ICMPV6; headers++) {
    struct {
      __u8 next, length;
      __u16 fragment;
    } header;
    if (next != IPPROTO_HOPOPTS && next != IPPROTO_DSTOPTS && next != IPPROTO_ROUTING &&
        next != IPPROTO_FRAGMENT)
      return 1;
    if (headers == IPV6_HEADERS_MAX || load(skb, at, &header, sizeof header)) return 0;
    if (next == IPPROTO_FRAGMENT && header.fragment & FRAGMENT_OFFSET) return 1;
    at += next == IPPROTO_FRAGMENT ? 8 : (header.length + 1) * 8;
    next = header.next;
  }
  __u8 type;
  if (load(skb, at, &type, 1)) return 0;
  if (type == NEIGHBOUR_SOLICITATION) note_target(skb, at + DISCOVERY_TARGET, 16);
  return type != NEIGHBOUR_ADVERTISEMENT || address_allowed(skb, at + DISCOVERY_TARGET, 16);
}

INLINE int sources_allowed(struct __sk_buff *skb) {
  if (!address_allowed(skb, ETH_ALEN, ETH_ALEN)) return 0;
  __u16 protocol = skb->protocol;
  __u32 at = ETH_HLEN;
  // Receivers strip any number of tags with VLAN id 0. The kernel has removed the first tag.
  for (int tags = 1; protocol == BIG16(ETH_P_8021Q) || protocol == BIG16(ETH_P_8021AD); tags++) {
    if (tags == VLAN_TAGS_MAX || load(skb, at + 2, &protocol, sizeof protocol)) return 0;
    at += 4;
  }
  if (protocol == BIG16(ETH_P_IP))
    return address_allowed(skb, at + __builtin_offsetof(struct iphdr, saddr), 4);
  if (protocol == BIG16(ETH_P_ARP)) {
    note_target(skb, at + ARP_TARGET_IP, 4);
    return address_allowed(skb, at + ARP_SENDER_MAC, ETH_ALEN) &&
           address_allowed(skb, at + ARP_SENDER_IP, 4);
  }
  return protocol != BIG16(ETH_P_IPV6) || ipv6_allowed(skb, at);
}

SECTION("classifier") int port_filter(struct __sk_buff *skb) {
  return sources_allowed(skb) ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

char terms[] SECTION("license") = "GPL";
