// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Tracks translated flows: their TCP state, their expiry and their client ports.

#pragma once
#include "bypass.h"

// After this time without a packet, a flow of a protocol other than TCP selects a new backend.
#define IDLE_TIMEOUT (120 * SECOND)
// For how long a server may keep the ports of a closed connection (TIME_WAIT).
#define CLOSED_TIMEOUT (60 * SECOND)
// For how long a backend's replies still reach a UDP client that has moved to another backend.
#define DRAIN_TIMEOUT (3 * SECOND)
#define PORT_ATTEMPTS 16
#define FIRST_UNPRIVILEGED_PORT 1024

// A connection is counted by the entry of its request direction.
FUNCTION void establish(const struct tuple *key, const struct flow *flow,
                        const struct tuple *reply_key, const struct flow *reply) {
  if (update(&established_v1, reply_key, reply, BPF_ANY)) {
    add_usage(REFUSALS, 1);
  } else if (!admit(&established_v1, key, flow, &key->from)) {
    delete(&established_v1, reply_key);
  }
}

FUNCTION void release_request(const struct tuple *key) {
  release(&established_v1, key, &key->from);
}

// Updates a flow's state with a packet. `entry` is the packet's direction, and `flow` its copy.
INLINE void advance(const struct tuple *key, struct flow *entry, struct flow *flow,
                    int is_established, __u8 tcp_flags, struct tuple *other_key) {
  entry->seen_ns = flow->seen_ns = now_ns();
  if (is_established && !(tcp_flags & (TCP_FIN | TCP_RST))) return;
  invert(&flow->translated, other_key);
  struct flow *other = lookup(is_established ? &established_v1 : lru_table(key), other_key);
  if (other) other->seen_ns = flow->seen_ns;
  if (key->protocol != IPPROTO_TCP) {
    if (entry->state & UNANSWERED) entry->state &= ~UNANSWERED;
    return;
  }
  if (tcp_flags & TCP_FIN) entry->state |= FIN_SEEN;
  __u8 closed = tcp_flags & TCP_RST ? RESET : 0;
  if (other && entry->state & other->state & FIN_SEEN) closed |= FINISHED;
  if (closed) {
    entry->state |= closed;
    if (other) other->state |= closed;
    if (!is_established) return;
    flow->state = entry->state;
    update(&transient_v1, key, flow, BPF_ANY);
    if (other) update(&transient_v1, other_key, other, BPF_ANY);
    release_request(flow->is_reply ? other_key : key);
    delete(&established_v1, flow->is_reply ? key : other_key);
  } else if (flow->is_reply) {
    if (entry->state & UNANSWERED) entry->state &= ~UNANSWERED;
  } else if (!is_established && other && !(other->state & UNANSWERED) && !(tcp_flags & TCP_SYN)) {
    // The client has completed the handshake, or has ignored a reset that was out of window.
    other->state &= ~RESET;
    flow->state = entry->state &= ~RESET;
    if (has_room_for(&key->from)) establish(key, flow, other_key, other);
  }
}

// Deletes both directions of a flow. Replies to datagrams may be in flight, so those drain.
INLINE void forget(const struct tuple *key, const struct flow *flow, struct tuple *reply_key) {
  invert(&flow->translated, reply_key);
  int is_established;
  struct flow *reply = find(reply_key, &is_established);
  if (reply && belongs_to(reply, key)) {
    if (key->protocol == IPPROTO_UDP && reply->seen_ns + DRAIN_TIMEOUT > now_ns()) {
      reply->state |= DRAINING;
      reply->seen_ns = now_ns() + DRAIN_TIMEOUT - IDLE_TIMEOUT;
    } else {
      delete(&established_v1, reply_key);
      delete(lru_table(key), reply_key);
    }
  }
  release_request(key);
  delete(lru_table(key), key);
}

// Whether another flow already receives the replies to `translated`.
INLINE int is_taken(const struct tuple *key, const struct tuple *translated, int counts_closed,
                    struct tuple *reply_key) {
  invert(translated, reply_key);
  int is_established;
  struct flow *other = find(reply_key, &is_established);
  if (!other || !other->is_reply || belongs_to(other, key)) return 0;
  if (is_established) return 1;
  if (other->state & CLOSED && !counts_closed) return 0;
  return other->seen_ns + (key->protocol == IPPROTO_TCP ? CLOSED_TIMEOUT : IDLE_TIMEOUT) > now_ns();
}

// Deletes the reply direction of an ended connection whose ports a direct connection reuses. TCP
// entries do not expire, so it would translate the server's SYN-ACK.
INLINE void forget_ended_reply(const struct tuple *key, struct tuple *reply_key) {
  invert(key, reply_key);
  const struct flow *reply = lookup(&transient_v1, reply_key);
  if (reply && reply->is_reply && reply->state & (CLOSED | UNANSWERED))
    delete(&transient_v1, reply_key);
}

INLINE void note_direct(const struct tuple *key) {
  __u8 nothing = 0;
  update(&direct_v1, key, &nothing, BPF_ANY);
}

// Whether a backend's packet belongs to a direct connection that is too old for `direct_v1`. The
// new flow is then deleted, so that the client's next SYN gets another port.
INLINE int yields_to_direct(const struct tuple *key, struct flow *entry, __u8 tcp_flags,
                            struct tuple *scratch) {
  if (!(entry->state & AWAITS_SYN)) return 0;
  if (tcp_flags & (TCP_SYN | TCP_RST) || entry->delivery == TO_SENDER) {
    entry->state &= ~AWAITS_SYN;
    return 0;
  }
  invert(&entry->translated, scratch);
  delete(&transient_v1, scratch);
  delete(&transient_v1, key);
  invert(key, scratch);
  note_direct(scratch);
  return 1;
}

INLINE int has_translatable_port(const struct tuple *key) {
  return key->from_port &&
         (key->protocol == IPPROTO_TCP || key->protocol == IPPROTO_UDP || is_icmp(key->protocol));
}

// Unless `is_strict`, a port whose TCP connection has probably ended counts as free.
FUNCTION int is_port_free(const struct tuple *key, const struct tuple *translated, int is_strict,
                          struct tuple *scratch) {
  // With equal ports, both directions of a client's flow to itself would have the same key.
  if (same_address(&translated->from, &key->to) && translated->from_port == key->to_port) return 0;
  is_strict |= key->protocol != IPPROTO_TCP;
  return !is_taken(key, translated, is_strict, scratch) &&
         !(is_strict && lookup(&direct_v1, translated));
}

// A client can use one port towards two addresses that lead to the same server. The later flow then
// gets another port. Returns 0 if none was found.
INLINE int choose_port(const struct tuple *key, struct tuple *translated, struct tuple *scratch) {
  if (!has_translatable_port(key)) return 1;
  // Linux 5.10 rejects the code that the compiler generates for a real loop here.
#pragma unroll
  for (int attempt = 0; attempt < PORT_ATTEMPTS; attempt++) {
    if (is_port_free(key, translated, attempt < PORT_ATTEMPTS / 2, scratch)) return 1;
    __u16 port = FIRST_UNPRIVILEGED_PORT + random() % (65536 - FIRST_UNPRIVILEGED_PORT);
    translated->from_port = BIG16(port);
  }
  return 0;
}

FUNCTION void store_reply(const struct tuple *key, const struct flow *flow,
                          const struct packet *packet, struct tuple *reply_key) {
  struct flow reply = {.seen_ns = flow->seen_ns, .is_reply = 1, .state = UNANSWERED};
  if (is_syn(packet)) reply.state |= AWAITS_SYN;
  if (flow->delivery == TO_SENDER) reply.delivery = TO_SENDER;
  invert(key, &reply.translated);
  invert(&flow->translated, reply_key);
  update(lru_table(key), reply_key, &reply, BPF_ANY);
  set_bypass(reply_key, 0);
}

// Whether a flow stays with a backend that was missing from `backends_v1`.
FUNCTION int keeps_flow(const struct tuple *key, const struct flow *flow,
                        const struct backend_key *backend, struct tuple *reply_key) {
  if (key->protocol != IPPROTO_UDP) return 0;
  struct service_key own = {key->network, backend->address};
  // The agent may have moved the backend from one map to the other between the two lookups.
  if (!lookup(&keeping_udp, &own)) return lookup(&backends_v1, backend) != 0;
  invert(&flow->translated, reply_key);
  const struct flow *reply = lookup(&datagrams_v1, reply_key);
  return reply && !(reply->state & UNANSWERED);
}

enum continuation { NEW_FLOW, SAME_FLOW, BACKEND_GONE };

// Whether a client's packet continues the flow that has its tuple. Also follows a backend whose MAC
// has changed, and restores a reply direction that was evicted.
INLINE enum continuation continuation_of(const struct tuple *key, struct flow *flow,
                                         int is_established, const struct packet *packet,
                                         __u32 sequence, struct tuple *reply_key) {
  struct backend_key backend_key = {{key->network, key->to}, flow->translated.to};
  struct backend *backend = lookup(&backends_v1, &backend_key);
  if (backend && flow->delivery == TO_NEXT_HOP) flow->next_hop = backend->next_hop;
  int is_tcp = key->protocol == IPPROTO_TCP;
  if (!is_tcp || is_syn(packet)) {
    if (!backend && !same_address(&key->to, &flow->translated.to) &&
        !keeps_flow(key, flow, &backend_key, reply_key))
      return NEW_FLOW;
    if (is_tcp ? is_established || flow->state || flow->sequence != sequence
               : flow->seen_ns + IDLE_TIMEOUT < now_ns())
      return NEW_FLOW;
  } else if (!backend) {
    const struct mac *next_hop = lookup(&former_backends, &backend_key);
    if (next_hop && is_zero(next_hop)) return BACKEND_GONE;
    // If another container has received the address, that container resets the connection.
    if (next_hop) flow->next_hop = *next_hop;
  }
  if (is_established || flow->state & CLOSED) return SAME_FLOW;
  invert(&flow->translated, reply_key);
  struct flow *reply = lookup(lru_table(key), reply_key);
  if (!reply) {
    store_reply(key, flow, packet, reply_key);
    return SAME_FLOW;
  }
  if (!belongs_to(reply, key)) return NEW_FLOW;
  if (!is_tcp || !is_syn(packet) || !(reply->state & UNANSWERED)) return SAME_FLOW;
  // The backend has ignored this SYN before (ADR 79). Each further backend gets one more
  // retransmission, so that a round trip of over a second does not restart the handshake forever.
  if (reply->retries++ < flow->retries) return SAME_FLOW;
  const struct service *service = lookup(&services_v1, &backend_key.service);
  if (!service || service->backends < 2 || flow->retries >= RETRIES_MAX) return SAME_FLOW;
  flow->state |= REFUSED;
  return NEW_FLOW;
}
