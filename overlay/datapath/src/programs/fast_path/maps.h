// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The fast path's maps, and the checks that its programs share.

#pragma once
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define BIG16(x) __builtin_bswap16(x)
#define BIG32(x) __builtin_bswap32(x)

// Kernel helper functions, documented in linux/bpf.h.
static void *(*const lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static long (*const store)(struct __sk_buff *, __u32 at, const void *from, __u32 length,
                           __u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static long (*const load)(const struct __sk_buff *, __u32 at, void *to,
                          __u32 length) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const pull)(struct __sk_buff *, __u32 length) = (void *)BPF_FUNC_skb_pull_data;
static __u32 (*const hash_of)(struct __sk_buff *) = (void *)BPF_FUNC_get_hash_recalc;
static __u32 (*const random)(void) = (void *)BPF_FUNC_get_prandom_u32;
static long (*const retype)(struct __sk_buff *, __u32 type) = (void *)BPF_FUNC_skb_change_type;
static long (*const verified)(struct __sk_buff *, __u64 change) = (void *)BPF_FUNC_csum_level;
static long (*const make_room)(struct __sk_buff *, __s32 bytes, __u32 mode,
                               __u64 flags) = (void *)BPF_FUNC_skb_adjust_room;
static long (*const route)(struct __sk_buff *, struct bpf_fib_lookup *, int length,
                           __u32 flags) = (void *)BPF_FUNC_fib_lookup;
static long (*const redirect_peer)(__u32 link, __u64 flags) = (void *)BPF_FUNC_redirect_peer;
static long (*const send)(__u32 link, __u64 flags) = (void *)BPF_FUNC_redirect;
static __u64 (*const tick)(void) = (void *)BPF_FUNC_jiffies64;
static long (*const send_by)(__u32 link, struct bpf_redir_neigh *, int length,
                             __u64 flags) = (void *)BPF_FUNC_redirect_neigh;

// Flags newer than 6.1. A kernel that lacks a flag fails the call and leaves the packet unchanged.
#define BECOMES_IPV4 (1ULL << 7)
#define BECOMES_IPV6 (1ULL << 8)

// The verdict for the bridge path. Later tc filters still see the packet.
#define BRIDGE_PATH TC_ACT_UNSPEC
// The mark that `enable` leaves in a packet's control buffer: "weft" in ASCII.
#define ENABLED 0x77656674
#define FAMILY_IPV4 2
#define FAMILY_IPV6 10
// PACKET_HOST. A port marks frames for other MACs as PACKET_OTHERHOST, which receivers drop.
#define FOR_THIS_HOST 0
#define HAS_VNI BIG32(0x08000000)
#define RESERVED_AFTER_VNI BIG32(0xff)
#define CONGESTED 3
#define FRAGMENTED BIG16(0x3fff)
// The outer source port identifies the inner flow (RFC 7348). This is the kernel's own range.
#define SOURCE_PORTS 28231
#define SOURCE_PORT_MIN 32768

struct address {
  __u32 words[4]; // network byte order; IPv4 uses the first word
};

struct location_key {
  __u16 segment;
  __u8 mac[ETH_ALEN];
};

struct location {
  __u32 port;          // ifindex of the local port; 0 if remote
  struct address host; // the remote endpoint's host
};

// Traffic of a peer or a segment, without outer headers.
struct flow {
  __u64 packets;
  __u64 bytes;
  __u64 dropped;
};

struct traffic {
  struct flow received, sent;
};

struct segment {
  __u32 vni;
  __u32 inner; // ifindex of the transit veth in the segment's namespace
  __u32 outer; // ifindex of its peer in the host's namespace
  __u32 mtu;
};

struct settings {
  struct address own;
  __u32 uplink;
  __u16 port;      // VXLAN port, in network byte order
  __u8 used;
  __u8 has_rules;  // the host has third-party routing rules
};

// A flow's next hop on the uplink, cached for one jiffy.
struct hop {
  __u64 tick;
  struct address to;
  __u32 source_port;
  __u8 macs[2][ETH_ALEN]; // destination, source
};

#define HOPS 64

// Which packets take the fast path.
enum use { NOTHING, WITHIN_HOST_ALONE, ALL_BUT_TO_HOSTS, ALL };

enum counter { WITHIN_HOST, TO_HOST, FROM_HOST, COUNTERS };

// BTF describes a map by pointer types, so the definition needs no initialiser.
#define MAP(name, kind, key_type, value_type, count, how) \
  struct {                                                \
    int (*type)[kind];                                    \
    key_type *key;                                        \
    value_type *value;                                    \
    int (*max_entries)[count];                            \
    int (*map_flags)[how];                                \
  } name SECTION(".maps")

MAP(locations, BPF_MAP_TYPE_HASH, struct location_key, struct location, 65536, BPF_F_NO_PREALLOC);
MAP(segments, BPF_MAP_TYPE_ARRAY, __u32, struct segment, 4096, 0);
MAP(transits, BPF_MAP_TYPE_DEVMAP, __u32, __u32, 4096, 0);
MAP(numbers, BPF_MAP_TYPE_HASH, __u32, __u32, 4096, BPF_F_NO_PREALLOC); // segment numbers by VNI
MAP(members, BPF_MAP_TYPE_PERCPU_HASH, struct address, struct traffic, 8192, BPF_F_NO_PREALLOC);
// By VNI. Before Linux 6.7, a transit veth does not count redirected packets itself.
MAP(segment_traffic, BPF_MAP_TYPE_PERCPU_HASH, __u32, struct traffic, 4096, BPF_F_NO_PREALLOC);
MAP(host, BPF_MAP_TYPE_ARRAY, __u32, struct settings, 1, 0);
MAP(hops, BPF_MAP_TYPE_PERCPU_ARRAY, __u32, struct hop, HOPS, 0);
MAP(counters, BPF_MAP_TYPE_PERCPU_ARRAY, __u32, __u64, COUNTERS, 0);

// The headers between the outer and the inner IP header.
struct tunnel {
  struct udphdr udp;
  __u32 flags;
  __u32 vni;
  struct ethhdr inner;
};

#define TUNNEL_BYTES 30
#define ADDED_BY_IPV4 ((__s32)sizeof(struct iphdr) + TUNNEL_BYTES)
#define ADDED_BY_IPV6 ((__s32)sizeof(struct ipv6hdr) + TUNNEL_BYTES)

// The outer headers. The first two octets only align the rest and are not written to the packet.
struct outer {
  __u8 zero[2];
  struct ethhdr eth;
  struct iphdr ip;
  struct tunnel tunnel;
};

struct outer_ipv6 {
  __u8 zero[2];
  struct ethhdr eth;
  struct ipv6hdr ip;
  struct tunnel tunnel;
};

INLINE void count(__u32 which) {
  __u64 *counter = lookup(&counters, &which);
  if (counter) *counter += 1;
}

// Counts a packet according to its verdict, and returns the verdict.
INLINE int counted(struct flow *flow, __u32 bytes, int verdict) {
  if (verdict == TC_ACT_SHOT) {
    flow->dropped += 1;
  } else {
    flow->packets += 1;
    flow->bytes += bytes;
  }
  return verdict;
}

INLINE struct settings *settings(void) {
  __u32 only = 0;
  return lookup(&host, &only);
}

// Returns the start of the packet if `length` octets are directly readable, otherwise null.
INLINE void *head(struct __sk_buff *skb, __u32 length) {
  void *data = (void *)(long)skb->data;
  return data + length <= (void *)(long)skb->data_end ? data : 0;
}

INLINE int same(const struct address *a, const struct address *b) {
  return a->words[0] == b->words[0] && a->words[1] == b->words[1] &&
         a->words[2] == b->words[2] && a->words[3] == b->words[3];
}

// Whether an IPv6 packet is neighbour discovery. These packets must pass the bridge path's rules on
// address ownership.
INLINE int is_discovery(struct __sk_buff *skb, __u32 at) {
  __u8 protocol, type;
  if (load(skb, at + 6, &protocol, 1) || protocol != IPPROTO_ICMPV6) return 0;
  return !load(skb, at + sizeof(struct ipv6hdr), &type, 1) && type >= 133 && type <= 137;
}

// A bridge drops frames whose source MAC is multicast or zero.
INLINE int has_valid_source(const struct ethhdr *eth) {
  const __u8 *mac = eth->h_source;
  return !(mac[0] & 1) && (mac[0] | mac[1] | mac[2] | mac[3] | mac[4] | mac[5]);
}

INLINE struct location *location(__u32 segment, const __u8 *mac) {
  struct location_key key = {.segment = segment};
  __builtin_memcpy(key.mac, mac, ETH_ALEN);
  return lookup(&locations, &key);
}

// The kernel removes a deleted transit veth from the map. The segment then falls back to the bridge
// path, even if no agent runs, or if an older release deleted the veth as an orphan.
INLINE struct segment *standing(__u32 number) {
  return lookup(&transits, &number) ? lookup(&segments, &number) : 0;
}

// Oversized packets take the bridge path, which notifies the sender. For a TCP or UDP GSO packet,
// the size of each segment counts.
INLINE int fits(struct __sk_buff *skb, __u32 mtu) {
  if (!skb->gso_size) return skb->len - ETH_HLEN <= mtu;
  __u32 headers;
  __u8 protocol;
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = head(skb, ETH_HLEN + sizeof *ip);
    if (!ip) return 0;
    ip = (void *)ip + ETH_HLEN;
    if (ip->ihl != 5) return 0;
    headers = sizeof *ip;
    protocol = ip->protocol;
  } else {
    struct ipv6hdr *ip = head(skb, ETH_HLEN + sizeof *ip);
    if (!ip) return 0;
    ip = (void *)ip + ETH_HLEN;
    headers = sizeof *ip;
    protocol = ip->nexthdr;
  }
  if (protocol == IPPROTO_UDP) {
    headers += sizeof(struct udphdr);
  } else if (protocol == IPPROTO_TCP) {
    struct tcphdr *tcp = head(skb, ETH_HLEN + headers + sizeof *tcp);
    if (!tcp) return 0;
    tcp = (void *)tcp + ETH_HLEN + headers;
    headers += tcp->doff * 4;
  } else {
    return 0;
  }
  return headers + skb->gso_size <= mtu;
}
