// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Kernel helpers, address types and the IP header parser for the eBPF programs that track flows.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
// A function that is not inlined. Nested calls share 512 bytes of stack.
#define FUNCTION static __attribute__((noinline))
#define BIG16(x) __builtin_bswap16(x)

static void *(*const lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static long (*const update)(void *map, const void *key, const void *value,
                            __u64 flags) = (void *)BPF_FUNC_map_update_elem;
static long (*const delete)(void *map, const void *key) = (void *)BPF_FUNC_map_delete_elem;
static long (*const load)(const struct __sk_buff *, __u32 at, void *to,
                          __u32 length) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const store)(struct __sk_buff *, __u32 at, const void *from, __u32 length,
                           __u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static __u64 (*const now_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;

#define CONTINUE TC_ACT_UNSPEC
#define SECOND 1000000000ULL

// In this word of a packet's control buffer, the policy filter notes that the packet has passed.
#define POLICY_MARK_WORD 1
#define POLICY_PASSED 0x70617373

#define IPV6_HEADERS_MAX 4
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_ACK 0x10

struct mac {
  __u16 words[3];
};

struct frame {
  struct mac to, from;
  __u16 type;
};

// IPv4 addresses are stored as ::ffff:a.b.c.d.
struct address {
  __u32 words[4];
};

#define MAP(name, kind, key_type, value_type, count, how) \
  struct {                                                \
    int (*type)[kind];                                    \
    key_type *key;                                        \
    value_type *value;                                    \
    int (*max_entries)[count];                            \
    int (*map_flags)[how];                                \
  } name SECTION(".maps")

enum packet_kind { IGNORED, COMPLETE, FIRST_FRAGMENT, LATER_FRAGMENT, ICMP_ERROR };

struct packet {
  struct address from, to;
  __u32 fragment_id, transport_at;
  __u16 from_port, to_port;
  __u8 protocol, tcp_flags;
};

INLINE int same_mac(const struct mac *a, const struct mac *b) {
  return a->words[0] == b->words[0] && a->words[1] == b->words[1] && a->words[2] == b->words[2];
}

INLINE int same_address(const struct address *a, const struct address *b) {
  return !((a->words[0] ^ b->words[0]) | (a->words[1] ^ b->words[1]) |
           (a->words[2] ^ b->words[2]) | (a->words[3] ^ b->words[3]));
}

INLINE enum packet_kind parse_ipv4(struct __sk_buff *skb, __u32 at, struct packet *packet) {
  struct iphdr ip;
  if (load(skb, at, &ip, sizeof ip) || ip.ihl < 5) return IGNORED;
  packet->from.words[2] = packet->to.words[2] = __builtin_bswap32(0xffff);
  packet->from.words[3] = ip.saddr;
  packet->to.words[3] = ip.daddr;
  packet->protocol = ip.protocol;
  packet->fragment_id = ip.id;
  packet->transport_at = at + ip.ihl * 4;
  if (ip.frag_off & BIG16(0x1fff)) return LATER_FRAGMENT;
  return ip.frag_off & BIG16(0x2000) ? FIRST_FRAGMENT : COMPLETE;
}

INLINE enum packet_kind parse_ipv6(struct __sk_buff *skb, __u32 at, struct packet *packet) {
  struct ipv6hdr ip;
  if (load(skb, at, &ip, sizeof ip)) return IGNORED;
  __builtin_memcpy(&packet->from, &ip.saddr, sizeof packet->from);
  __builtin_memcpy(&packet->to, &ip.daddr, sizeof packet->to);
  enum packet_kind kind = COMPLETE;
  __u8 next = ip.nexthdr;
  at += sizeof ip;
  for (int headers = 0; headers < IPV6_HEADERS_MAX; headers++) {
    struct {
      __u8 next, length;
      __u16 offset;
      __u32 id;
    } header;
    if (next != IPPROTO_HOPOPTS && next != IPPROTO_DSTOPTS && next != IPPROTO_ROUTING &&
        next != IPPROTO_FRAGMENT)
      break;
    if (load(skb, at, &header, sizeof header)) return IGNORED;
    if (next == IPPROTO_FRAGMENT) {
      packet->fragment_id = header.id;
      if (header.offset & BIG16(0xfff8)) return LATER_FRAGMENT;
      kind = FIRST_FRAGMENT;
    }
    at += next == IPPROTO_FRAGMENT ? 8 : (header.length + 1) * 8;
    next = header.next;
  }
  packet->protocol = next;
  packet->transport_at = at;
  return kind;
}
