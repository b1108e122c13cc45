// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The eBPF fast path: endpoints' packets bypass the bridge and the VXLAN device. Packets that these
// programs cannot handle take the bridge path. Both paths use the same wire format.
//
//   endpoint ─ port ▸ from_endpoint ─┬─ port ─ endpoint                  on the same host
//                                    └─ transit ▸ to_host ─ uplink ─ ─   to another host
//   ─ ─ uplink ▸ from_host ─ transit ▸ to_endpoint ─ port ─ endpoint
//
// Each program runs at the ingress (▸) of a link. A transit veth connects a
// segment's namespace with the host's, because a program can redirect into another namespace only
// across a veth pair. Programs in a segment's namespace read the segment from their tc class. A
// class has only 16 bits, so it holds a host-local number instead of the VNI.
//
// `scripts/ebpf` compiles this.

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

// Traffic to or from a peer, without outer headers.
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

// Sums 16-bit words for an Internet checksum, which works in either byte order.
INLINE __u32 sum_of(const void *from, int octets) {
  const __u16 *words = from;
  __u32 sum = 0;
#pragma unroll
  for (int at = 0; at < octets / 2; at++) sum += words[at];
  return sum;
}

INLINE __u16 folded(__u32 sum) {
  sum = (sum & 0xffff) + (sum >> 16);
  return (sum & 0xffff) + (sum >> 16);
}

// Computes the inner packet's contribution to the outer UDP checksum. Each inner checksum fixes the
// sum of the data it covers, so the headers are enough, even with checksum offload. Returns 0 if
// part of the packet is not covered by a checksum.
INLINE int sum_of_covered(struct __sk_buff *skb, __u32 *sum) {
  __u32 length, headers;
  __u8 protocol;
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof(struct udphdr));
    if (!ip) return 0;
    ip = (void *)ip + ETH_HLEN;
    if (ip->ihl != 5 || ip->frag_off & FRAGMENTED) return 0;
    length = BIG16(ip->tot_len);
    headers = sizeof *ip;
    protocol = ip->protocol;
    if (protocol == IPPROTO_ICMPV6) return 0;
    // The IPv4 header sums to zero. Subtract the pseudo-header.
    __u32 taken = sum_of(&ip->saddr, 8) + BIG16(length - headers) + BIG16(protocol);
    *sum = protocol == IPPROTO_ICMP ? 0 : (__u16)~folded(taken);
  } else {
    struct ipv6hdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof(struct udphdr));
    if (!ip) return 0;
    ip = (void *)ip + ETH_HLEN;
    length = sizeof *ip + BIG16(ip->payload_len);
    headers = sizeof *ip;
    protocol = ip->nexthdr;
    if (protocol == IPPROTO_ICMP) return 0;
    // Addresses and length are in both the header and the pseudo-header, so they cancel out.
    *sum = sum_of(ip, 4) + sum_of(&ip->nexthdr, 2) + (__u16)~BIG16(protocol);
  }
  if (protocol == IPPROTO_UDP) {
    struct udphdr *udp = head(skb, ETH_HLEN + headers + sizeof *udp);
    if (!udp) return 0;
    udp = (void *)udp + ETH_HLEN + headers;
    if (!udp->check || udp->len != BIG16(length - headers)) return 0;
  } else if (protocol != IPPROTO_TCP && protocol != IPPROTO_ICMP && protocol != IPPROTO_ICMPV6) {
    return 0;
  }
  return skb->len == ETH_HLEN + length;
}

// Values common to outer IPv4 and IPv6 headers.
struct around {
  __u32 hash;
  __u8 marks; // ECN bits, copied from the inner packet (RFC 6040)
};

INLINE struct tunnel tunnel_of(const struct around *around, struct settings *own, __u32 vni,
                               const struct ethhdr *inner, __u16 length) {
  struct tunnel tunnel = {.flags = HAS_VNI, .vni = BIG32(vni << 8), .inner = *inner};
  // Use the kernel's formula, so that a connection has the same port on both paths.
  __u32 hash = around->hash ^ around->hash << 16;
  __u32 port = ((__u64)hash * SOURCE_PORTS) >> 32;
  tunnel.udp.source = BIG16(SOURCE_PORT_MIN + port);
  tunnel.udp.dest = own->port;
  tunnel.udp.len = BIG16(length);
  return tunnel;
}

INLINE __u64 encapsulated_by(__u64 protocol) {
  return BPF_F_ADJ_ROOM_FIXED_GSO | protocol | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
         BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN) | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
}

// Adds the outer IPv4 headers and redirects the packet to the host's namespace.
INLINE int by_ipv4(struct __sk_buff *skb, struct settings *own, struct location *to,
                   struct segment *segment, struct around *around) {
  struct ethhdr *inner = head(skb, ETH_HLEN);
  if (!inner) return BRIDGE_PATH;
  struct outer outer = {
      .eth = {.h_proto = BIG16(ETH_P_IP)},
      .ip = {.version = 4, .ihl = 5, .tos = around->marks, .ttl = 64, .protocol = IPPROTO_UDP},
  };
  __u16 length = skb->len + sizeof(struct udphdr) + 8;
  outer.tunnel = tunnel_of(around, own, segment->vni, inner, length);
  if (make_room(skb, ADDED_BY_IPV4, BPF_ADJ_ROOM_MAC, encapsulated_by(BPF_F_ADJ_ROOM_ENCAP_L3_IPV4)))
    return BRIDGE_PATH;
  outer.ip.tot_len = BIG16(length + sizeof outer.ip);
  outer.ip.id = random();
  __builtin_memcpy(&outer.ip.saddr, &own->own, sizeof outer.ip.saddr);
  __builtin_memcpy(&outer.ip.daddr, &to->host, sizeof outer.ip.daddr);
  outer.ip.check = ~folded(sum_of(&outer.ip, sizeof outer.ip));
  if (store(skb, 0, &outer.eth, ETH_HLEN + ADDED_BY_IPV4, 0)) return TC_ACT_SHOT;
  if (retype(skb, FOR_THIS_HOST)) return TC_ACT_SHOT;
  count(TO_HOST);
  return redirect_peer(segment->inner, 0);
}

// The same for IPv6, where receivers require a UDP checksum. GSO packets are excluded, because each
// segment would need its own.
INLINE int by_ipv6(struct __sk_buff *skb, struct settings *own, struct location *to,
                   struct segment *segment, struct around *around) {
  struct ethhdr *inner = head(skb, ETH_HLEN);
  __u32 sum;
  if (!inner || skb->gso_size) return BRIDGE_PATH;
  __u16 length = skb->len + sizeof(struct udphdr) + 8;
  struct outer_ipv6 outer = {
      .eth = {.h_proto = BIG16(ETH_P_IPV6)},
      .ip = {.version = 6, .nexthdr = IPPROTO_UDP, .hop_limit = 64},
  };
  outer.tunnel = tunnel_of(around, own, segment->vni, inner, length);
  if (!sum_of_covered(skb, &sum)) return BRIDGE_PATH;
  outer.ip.flow_lbl[0] = around->marks << 4;
  outer.ip.payload_len = BIG16(length);
  __builtin_memcpy(&outer.ip.saddr, &own->own, sizeof outer.ip.saddr);
  __builtin_memcpy(&outer.ip.daddr, &to->host, sizeof outer.ip.daddr);
  sum += sum_of(&outer.ip.saddr, 32) + BIG16(length) + BIG16(IPPROTO_UDP);
  sum = folded(sum + sum_of(&outer.tunnel, TUNNEL_BYTES));
  // A checksum of 0 means "no checksum".
  outer.tunnel.udp.check = sum == 0xffff ? 0xffff : ~sum;
  if (make_room(skb, ADDED_BY_IPV6, BPF_ADJ_ROOM_MAC, encapsulated_by(BPF_F_ADJ_ROOM_ENCAP_L3_IPV6)))
    return BRIDGE_PATH;
  if (store(skb, 0, &outer.eth, ETH_HLEN + ADDED_BY_IPV6, 0)) return TC_ACT_SHOT;
  if (retype(skb, FOR_THIS_HOST)) return TC_ACT_SHOT;
  count(TO_HOST);
  return redirect_peer(segment->inner, 0);
}

INLINE int to_another_host(struct __sk_buff *skb, struct settings *own, struct location *to,
                           struct segment *segment) {
  __u8 *data = head(skb, ETH_HLEN + 2);
  if (own->used != ALL || !data) return BRIDGE_PATH;
  __u8 marks = skb->protocol == BIG16(ETH_P_IP) ? data[ETH_HLEN + 1] : data[ETH_HLEN + 1] >> 4;
  struct around around = {.hash = hash_of(skb), .marks = marks & 3};
  // An IPv4 address is the first word followed by zeros, which no IPv6 host address matches.
  int is_ipv4 = !own->own.words[1] && !own->own.words[2] && !own->own.words[3];
  return is_ipv4 ? by_ipv4(skb, own, to, segment, &around)
                 : by_ipv6(skb, own, to, segment, &around);
}

SECTION("classifier") int from_endpoint(struct __sk_buff *skb) {
  __u32 number = skb->tc_classid;
  struct settings *own = settings();
  struct ethhdr *eth = head(skb, ETH_HLEN);
  if (!own || own->used == NOTHING || !eth || skb->vlan_present) return BRIDGE_PATH;
  if (skb->protocol != BIG16(ETH_P_IP) && skb->protocol != BIG16(ETH_P_IPV6)) return BRIDGE_PATH;
  struct location *to = location(number, eth->h_dest);
  if (!to || to->port == skb->ifindex || !has_valid_source(eth)) return BRIDGE_PATH;
  if (skb->protocol == BIG16(ETH_P_IPV6) && is_discovery(skb, ETH_HLEN)) return BRIDGE_PATH;
  struct segment *segment = standing(number);
  if (!segment || !fits(skb, segment->mtu)) return BRIDGE_PATH;
  if (!to->port) return to_another_host(skb, own, to, segment);
  if (retype(skb, FOR_THIS_HOST)) return BRIDGE_PATH;
  count(WITHIN_HOST);
  return redirect_peer(to->port, 0);
}

// Sends an encapsulated packet, and stores its destination in `to`.
INLINE int by_uplink(struct __sk_buff *skb, struct address *to) {
  struct settings *own = settings();
  if (!own) return TC_ACT_SHOT;
  struct bpf_fib_lookup way = {.l4_protocol = IPPROTO_UDP, .ifindex = skb->ifindex};
  struct udphdr *udp;
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof *udp);
    if (!ip) return TC_ACT_SHOT;
    ip = (void *)ip + ETH_HLEN;
    udp = (void *)(ip + 1);
    way.family = FAMILY_IPV4;
    way.ipv4_src = ip->saddr;
    way.ipv4_dst = ip->daddr;
  } else {
    struct ipv6hdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof *udp);
    if (!ip) return TC_ACT_SHOT;
    ip = (void *)ip + ETH_HLEN;
    udp = (void *)(ip + 1);
    way.family = FAMILY_IPV6;
    __builtin_memcpy(way.ipv6_src, &ip->saddr, sizeof way.ipv6_src);
    __builtin_memcpy(way.ipv6_dst, &ip->daddr, sizeof way.ipv6_dst);
  }
  way.sport = udp->source;
  way.dport = udp->dest;
  // Route and neighbour are looked up once per jiffy (at most 10 ms). That packet is sent through
  // the neighbour entry, so that the kernel sees the entry in use.
  struct hop now = {.tick = tick(), .source_port = way.sport};
  __builtin_memcpy(&now.to, way.ipv6_dst, sizeof now.to);
  *to = now.to;
  __u32 place = BIG16(way.sport) % HOPS;
  struct hop *hop = lookup(&hops, &place);
  if (!hop) return TC_ACT_SHOT;
  if (hop->tick == now.tick && hop->source_port == now.source_port && same(&hop->to, &now.to))
    return store(skb, 0, hop->macs, sizeof hop->macs, 0) ? TC_ACT_SHOT : send(own->uplink, 0);
  // Routing rules must see a packet that the host sends, not one that it forwards. Weft's own rules
  // are about other addresses, and are skipped.
  if (own->has_rules) way.ifindex = own->uplink;
  long found =
      route(skb, &way, sizeof way, own->has_rules ? BPF_FIB_LOOKUP_OUTPUT : BPF_FIB_LOOKUP_DIRECT);
  // The lookup fails if forwarding is off. Let the kernel route the packet itself.
  if (found == BPF_FIB_LKUP_RET_FWD_DISABLED) return send_by(own->uplink, 0, 0, 0);
  // FRAG_NEEDED still reports the link. Any other result means that there is no route.
  if (found != BPF_FIB_LKUP_RET_SUCCESS && found != BPF_FIB_LKUP_RET_NO_NEIGH &&
      found != BPF_FIB_LKUP_RET_FRAG_NEEDED)
    return TC_ACT_SHOT;
  // Older kernels report success with a zero MAC for an unresolved neighbour.
  int is_known = found == BPF_FIB_LKUP_RET_SUCCESS && sum_of(way.dmac, ETH_ALEN);
  if (is_known && way.ifindex == own->uplink) {
    __builtin_memcpy(now.macs[0], way.dmac, ETH_ALEN);
    __builtin_memcpy(now.macs[1], way.smac, ETH_ALEN);
    *hop = now;
  }
  struct bpf_redir_neigh next = {.nh_family = way.family};
  if (way.family == FAMILY_IPV6) {
    __builtin_memcpy(next.ipv6_nh, way.ipv6_dst, sizeof next.ipv6_nh);
  } else {
    next.ipv4_nh = way.ipv4_dst;
  }
  return send_by(way.ifindex, &next, sizeof next, 0);
}

SECTION("classifier") int to_host(struct __sk_buff *skb) {
  struct address to = {};
  int verdict = by_uplink(skb, &to);
  struct traffic *member = lookup(&members, &to);
  __u32 added = skb->protocol == BIG16(ETH_P_IP) ? ADDED_BY_IPV4 : ADDED_BY_IPV6;
  return member ? counted(&member->sent, skb->len - added, verdict) : verdict;
}

// Whether the rest of a GSO packet is one TCP packet. Removing the outer headers leaves the
// tunnel's GSO flags set. TCP ignores them, but UDP would be segmented as a tunnel and lost.
INLINE int is_merged_tcp(struct __sk_buff *skb, __u32 at, __u16 protocol) {
  if (protocol == BIG16(ETH_P_IP)) {
    struct iphdr ip;
    return !load(skb, at, &ip, sizeof ip) && ip.protocol == IPPROTO_TCP &&
           at + BIG16(ip.tot_len) == skb->len;
  }
  struct ipv6hdr ip;
  return !load(skb, at, &ip, sizeof ip) && ip.nexthdr == IPPROTO_TCP &&
         at + sizeof ip + BIG16(ip.payload_len) == skb->len;
}

// Removes the outer headers and redirects the packet to its segment's namespace.
INLINE int to_segment(struct __sk_buff *skb, struct settings *own, struct address *from,
                      struct tunnel *tunnel, __s32 added) {
  if (tunnel->udp.dest != own->port || tunnel->flags != HAS_VNI) return BRIDGE_PATH;
  __u32 inner_length = skb->len - ETH_HLEN - added;
  if (BIG16(tunnel->udp.len) != TUNNEL_BYTES + inner_length) return BRIDGE_PATH;
  if (tunnel->vni & RESERVED_AFTER_VNI || !has_valid_source(&tunnel->inner)) return BRIDGE_PATH;
  // The return path's filter on the VXLAN device has to see the frames that hosts send.
  if (tunnel->inner.h_source[0] == 0x0e && tunnel->inner.h_source[1] == 0x77) return BRIDGE_PATH;
  __u32 vni = BIG32(tunnel->vni) >> 8;
  struct ethhdr inner = tunnel->inner;
  __u32 *number = lookup(&numbers, &vni);
  if (!number) return BRIDGE_PATH;
  struct location *to = location(*number, inner.h_dest);
  struct traffic *member = lookup(&members, from);
  if (!to || !to->port || !member) return BRIDGE_PATH;
  struct segment *segment = standing(*number);
  if (!segment || !segment->outer) return BRIDGE_PATH;
  if (skb->gso_size ? !is_merged_tcp(skb, ETH_HLEN + added, inner.h_proto)
                    : inner_length > segment->mtu)
    return BRIDGE_PATH;
  if (inner.h_proto == BIG16(ETH_P_IPV6) && is_discovery(skb, ETH_HLEN + added)) return BRIDGE_PATH;
  __u64 how = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET;
  if (inner.h_proto != skb->protocol) {
    if (inner.h_proto == BIG16(ETH_P_IP)) {
      how |= BECOMES_IPV4;
    } else if (inner.h_proto == BIG16(ETH_P_IPV6)) {
      how |= BECOMES_IPV6;
    } else {
      return BRIDGE_PATH;
    }
  }
  if (make_room(skb, -added, BPF_ADJ_ROOM_MAC, how)) return BRIDGE_PATH;
  // The outermost checksum that the network card verified has been removed.
  verified(skb, BPF_CSUM_LEVEL_DEC);
  if (store(skb, 0, &inner, sizeof inner, 0)) return counted(&member->received, 0, TC_ACT_SHOT);
  count(FROM_HOST);
  return counted(&member->received, skb->len, redirect_peer(segment->outer, 0));
}

// Like `head`, but first pulls the data into the linear area if necessary.
INLINE void *gather(struct __sk_buff *skb, __u32 length) {
  void *data = head(skb, length);
  if (data || skb->len < length || pull(skb, length)) return data;
  return head(skb, length);
}

// Release 0.2.0 stops a killed agent's fast path by detaching the uplink's filter at its own
// priority, and then deletes the transit veths. It does not know the priority of `from_host`, which
// would drop packets until the deletion is complete. So `from_host` takes only packets that this
// program has marked, and this program has the old priority.
SECTION("classifier") int enable(struct __sk_buff *skb) {
  skb->cb[0] = ENABLED;
  return BRIDGE_PATH;
}

SECTION("classifier") int from_host(struct __sk_buff *skb) {
  if (skb->cb[0] != ENABLED) return BRIDGE_PATH;
  skb->cb[0] = 0;
  struct settings *own = settings();
  if (!own || own->used < ALL_BUT_TO_HOSTS || skb->vlan_present) return BRIDGE_PATH;
  if (skb->pkt_type != FOR_THIS_HOST) return BRIDGE_PATH;
  struct address from = {}, to = {};
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = gather(skb, ETH_HLEN + ADDED_BY_IPV4);
    if (!ip) return BRIDGE_PATH;
    ip = (void *)ip + ETH_HLEN;
    if (ip->protocol != IPPROTO_UDP || ip->ihl != 5 || ip->frag_off & FRAGMENTED) return BRIDGE_PATH;
    if (ip->version != 4 || folded(sum_of(ip, sizeof *ip)) != 0xffff) return BRIDGE_PATH;
    if (BIG16(ip->tot_len) != skb->len - ETH_HLEN) return BRIDGE_PATH;
    // The bridge path copies the ECN congestion mark to the inner packet.
    if ((ip->tos & 3) == CONGESTED) return BRIDGE_PATH;
    __builtin_memcpy(&from, &ip->saddr, sizeof ip->saddr);
    __builtin_memcpy(&to, &ip->daddr, sizeof ip->daddr);
    if (!same(&to, &own->own)) return BRIDGE_PATH;
    return to_segment(skb, own, &from, (void *)(ip + 1), ADDED_BY_IPV4);
  }
  if (skb->protocol == BIG16(ETH_P_IPV6)) {
    struct ipv6hdr *ip = gather(skb, ETH_HLEN + ADDED_BY_IPV6);
    if (!ip) return BRIDGE_PATH;
    ip = (void *)ip + ETH_HLEN;
    if (ip->nexthdr != IPPROTO_UDP || (ip->flow_lbl[0] >> 4 & 3) == CONGESTED) return BRIDGE_PATH;
    if (ip->version != 6 || BIG16(ip->payload_len) != skb->len - ETH_HLEN - sizeof *ip)
      return BRIDGE_PATH;
    __builtin_memcpy(&from, &ip->saddr, sizeof from);
    __builtin_memcpy(&to, &ip->daddr, sizeof to);
    if (!same(&to, &own->own)) return BRIDGE_PATH;
    return to_segment(skb, own, &from, (void *)(ip + 1), ADDED_BY_IPV6);
  }
  return BRIDGE_PATH;
}

SECTION("classifier") int to_endpoint(struct __sk_buff *skb) {
  struct ethhdr *eth = head(skb, ETH_HLEN);
  struct location *to = eth ? location(skb->tc_classid, eth->h_dest) : 0;
  return to && to->port ? redirect_peer(to->port, 0) : TC_ACT_SHOT;
}

// The route lookup helper requires a GPL-compatible licence.
char terms[] SECTION("license") = "GPL";
