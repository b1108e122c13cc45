// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The load balancer's maps, and their keys.

#pragma once
#include "../packet.h"
#include "../connection_table.h"

static __u32 (*const random)(void) = (void *)BPF_FUNC_get_prandom_u32;
static long (*const redirect)(__u32 link, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const resize)(struct __sk_buff *, __u32 length,
                            __u64 flags) = (void *)BPF_FUNC_skb_change_tail;
static __s64 (*const sum_difference)(const void *old, __u32 old_length, const void *new,
                                     __u32 new_length, __u32 seed) = (void *)BPF_FUNC_csum_diff;
static long (*const update_ip_sum)(struct __sk_buff *, __u32 at, __u64 old, __u64 new,
                                   __u64 size) = (void *)BPF_FUNC_l3_csum_replace;
static long (*const update_transport_sum)(struct __sk_buff *, __u32 at, __u64 old, __u64 new,
                                          __u64 flags) = (void *)BPF_FUNC_l4_csum_replace;

// The MAC address of all virtual IPs: 02:77:65:66:74:04.
#define SERVICE_MAC ((struct mac){{BIG16(0x0277), BIG16(0x6566), BIG16(0x7404)}})

// The next agent reuses the `_v1` maps. If a layout changes, the map's name must change too.
struct service_key {
  __u32 network;
  struct address address;
};

struct service {
  __u64 first_rejected_ns; // while there is no backend; only this program sets it
  __u32 backends;
  struct mac gateway;
  struct mac owner; // set if the service is gone and a container has its address
};

struct slot_key {
  struct service_key service;
  __u32 index;
};

struct backend_key {
  struct service_key service;
  struct address address;
};

struct backend {
  struct address address;
  struct mac next_hop;
  __u16 padding;
};

// The id of an ICMP echo is the client's port. The ports of a fragment's tuple hold its IP id.
struct tuple {
  struct address from, to;
  __u16 from_port, to_port;
  __u16 network;
  __u8 protocol, is_fragment;
} __attribute__((aligned(8)));

#define RETRIES_MAX 3

enum delivery {
  AS_ADDRESSED, // the frame's destination MAC is right
  TO_NEXT_HOP,
  TO_SENDER, // the client is its own backend
};

enum tcp_state {
  FIN_SEEN = 1,
  FINISHED = 2,
  RESET = 4,
  CLOSED = FINISHED | RESET,
  // Only in the reply direction:
  AWAITS_SYN = 8,
  UNANSWERED = 16, // the backend has sent nothing but resets
  DRAINING = 64,   // the flow has moved to another backend, and only late replies are translated
  // Only in the request direction:
  REFUSED = 32, // the next SYN goes to another backend
};

// One direction of a flow. Its key is the tuple of its packets before translation, and the key of
// the other direction is the inverse of `translated`.
struct flow {
  struct tuple translated;
  __u64 seen_ns;
  __u32 sequence; // of the SYN, to recognise a retransmission
  struct mac next_hop;
  __u8 delivery, is_reply, state;
  __u8 retries; // the backends that have refused or ignored the SYN; in a reply, its repetitions
  __u16 slot;   // of the backend, when it was selected
};

MAP(services_v1, BPF_MAP_TYPE_HASH, struct service_key, struct service, 65536, BPF_F_NO_PREALLOC);
MAP(slots_v1, BPF_MAP_TYPE_HASH, struct slot_key, struct backend, 131072, BPF_F_NO_PREALLOC);
MAP(backends_v1, BPF_MAP_TYPE_HASH, struct backend_key, struct backend, 131072, BPF_F_NO_PREALLOC);
// Backends that have left their service, and may still have connections. The value is the next hop
// towards the backend's address, or zero if the backend no longer exists.
MAP(former_backends, BPF_MAP_TYPE_HASH, struct backend_key, struct mac, 65536, BPF_F_NO_PREALLOC);
// Backends that have just lost their rank, and keep their UDP flows. The key has their own address.
MAP(keeping_udp, BPF_MAP_TYPE_HASH, struct service_key, __u8, 8192, BPF_F_NO_PREALLOC);
// Open TCP connections never expire and are never evicted, so they can be idle for any time.
MAP(established_v1, BPF_MAP_TYPE_HASH, struct tuple, struct flow, 2 * CONNECTIONS_MAX,
    BPF_F_NO_PREALLOC);
// TCP connections that are opening or closed, or for which `established_v1` has no room.
MAP(transient_v1, BPF_MAP_TYPE_LRU_HASH, struct tuple, struct flow, 32768, 0);
// Flows of other protocols, and fragments.
MAP(datagrams_v1, BPF_MAP_TYPE_LRU_HASH, struct tuple, struct flow, 65536, 0);
// The tuples of recent flows that are not translated, which a flow to a service must avoid.
MAP(direct_v1, BPF_MAP_TYPE_LRU_HASH, struct tuple, __u8, 32768, 0);
// The next agent sets this time while it copies the flows to resized maps (ADR 59).
MAP(paused_until, BPF_MAP_TYPE_ARRAY, __u32, __u64, 1, 0);

// Whether no TCP connection may open. The next program would not know it, and would reset it.
FUNCTION int is_paused(void) {
  __u32 first = 0;
  const __u64 *until = lookup(&paused_until, &first);
  return until && *until && now_ns() < *until;
}

INLINE int is_ipv4(const struct __sk_buff *skb) { return skb->protocol == BIG16(ETH_P_IP); }

INLINE int is_icmp(__u8 protocol) { return protocol == IPPROTO_ICMP || protocol == IPPROTO_ICMPV6; }

INLINE int is_syn(const struct packet *packet) {
  return (packet->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
}

INLINE int is_zero(const struct mac *mac) {
  return !(mac->words[0] | mac->words[1] | mac->words[2]);
}

// A real call, because inlined copies would keep each field in a stack slot of its own.
FUNCTION void invert(const struct tuple *tuple, struct tuple *inverse) {
  *inverse = *tuple;
  inverse->from = tuple->to;
  inverse->to = tuple->from;
  inverse->from_port = tuple->to_port;
  inverse->to_port = tuple->from_port;
}

// Whether `reply` is the other direction of the flow with this key.
FUNCTION int belongs_to(const struct flow *reply, const struct tuple *key) {
  return reply->is_reply && same_address(&reply->translated.from, &key->to) &&
         same_address(&reply->translated.to, &key->from) &&
         reply->translated.to_port == key->from_port;
}

INLINE void tuple_of(struct __sk_buff *skb, const struct packet *packet, struct tuple *tuple) {
  tuple->from = packet->from;
  tuple->to = packet->to;
  tuple->from_port = packet->from_port;
  tuple->to_port = packet->to_port;
  tuple->network = skb->tc_classid;
  tuple->protocol = packet->protocol;
  tuple->is_fragment = 0;
}

FUNCTION void fragment_tuple_of(struct __sk_buff *skb, const struct packet *packet,
                                struct tuple *tuple) {
  tuple_of(skb, packet, tuple);
  tuple->from_port = packet->fragment_id;
  tuple->to_port = packet->fragment_id >> 16;
  tuple->protocol = 0;
  tuple->is_fragment = 1;
}

INLINE struct service *service_at(struct __sk_buff *skb, const struct address *address) {
  struct service_key key = {skb->tc_classid, *address};
  return lookup(&services_v1, &key);
}

// The table of a flow that is not an established TCP connection.
INLINE void *lru_table(const struct tuple *key) {
  return key->protocol == IPPROTO_TCP ? (void *)&transient_v1 : (void *)&datagrams_v1;
}

// An established connection keeps its stale entries in `transient_v1`, and a closing one is added
// there before it leaves `established_v1`. So this lookup cannot miss a flow that is being moved.
INLINE struct flow *find(const struct tuple *key, int *is_established) {
  if (key->protocol != IPPROTO_TCP) {
    *is_established = 0;
    return lookup(&datagrams_v1, key);
  }
  struct flow *flow = lookup(&established_v1, key);
  *is_established = flow != 0;
  return flow ? flow : lookup(&transient_v1, key);
}
