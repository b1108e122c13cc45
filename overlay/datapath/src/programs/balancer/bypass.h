// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// A cache of the tuples that need no translation. A packet that is found here costs no helper call
// and no hash table lookup, so services hardly slow down other traffic.

#pragma once
#include "maps.h"

static __u64 (*const jiffies)(void) = (void *)BPF_FUNC_jiffies64;

#define BYPASS_BITS 14

// Valid until the epoch ends, because an address can become a virtual IP.
struct bypass {
  __u64 tuple[5];
  __u64 epoch;
};

MAP(bypass_v1, BPF_MAP_TYPE_ARRAY, __u32, struct bypass, 1 << BYPASS_BITS, 0);

// An epoch lasts 0.25 to 2.56 s, depending on the kernel's tick rate. It is never 0.
INLINE __u64 epoch(void) { return (jiffies() >> 8) + 1; }

INLINE struct bypass *bypass_slot(const __u64 *words) {
  __u64 mixed = words[1] + 3 * words[3] + 5 * words[4] + (words[0] ^ words[2]);
  __u32 index = (mixed ^ mixed >> 32) * 0x9e3779b97f4a7c15ULL >> (64 - BYPASS_BITS);
  return lookup(&bypass_v1, &index);
}

FUNCTION void set_bypass(const struct tuple *tuple, int is_bypassed) {
  struct bypass new = {.epoch = is_bypassed ? epoch() : 0};
  __builtin_memcpy(new.tuple, tuple, sizeof new.tuple);
  struct bypass *slot = bypass_slot(new.tuple);
  if (slot) *slot = new;
}

// Handles TCP and UDP without IP options, extension headers or fragments. A SYN is never bypassed.
INLINE int is_bypassed(struct __sk_buff *skb) {
  __u8 *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end, *transport;
  __u64 words[5], protocol;
  if (is_ipv4(skb)) {
    struct iphdr *ip = (void *)(data + ETH_HLEN);
    transport = (__u8 *)(ip + 1);
    if (transport + 8 > end || ip->ihl != 5 || ip->frag_off & BIG16(0x3fff)) return 0;
    protocol = ip->protocol;
    words[0] = words[2] = 0;
    words[1] = 0xffff0000 | (__u64)ip->saddr << 32;
    words[3] = 0xffff0000 | (__u64)ip->daddr << 32;
  } else {
    struct ipv6hdr *ip = (void *)(data + ETH_HLEN);
    transport = (__u8 *)(ip + 1);
    if (skb->protocol != BIG16(ETH_P_IPV6) || transport + 8 > end) return 0;
    protocol = ip->nexthdr;
    const __u32 *halves = (const __u32 *)&ip->saddr;
#pragma unroll
    for (int at = 0; at < 4; at++) words[at] = halves[2 * at] | (__u64)halves[2 * at + 1] << 32;
  }
  // The last word of `struct tuple`, on a little-endian machine.
  words[4] = *(__u32 *)transport | (__u64)(__u16)skb->tc_classid << 32 | protocol << 48;
  if (protocol == IPPROTO_TCP && (transport + 14 > end || transport[13] & TCP_SYN)) return 0;
  const struct bypass *slot = bypass_slot(words);
  return slot && slot->epoch == epoch() &&
         !((slot->tuple[0] ^ words[0]) | (slot->tuple[1] ^ words[1]) | (slot->tuple[2] ^ words[2]) |
           (slot->tuple[3] ^ words[3]) | (slot->tuple[4] ^ words[4]));
}
