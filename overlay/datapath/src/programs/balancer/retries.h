// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Retries a connection on the next backend if a backend refuses it (ADR 51).

#pragma once
#include "maps.h"

// The ports of virtual IPs at which a backend has accepted a connection. Other ports get only one
// retry, because further retries wait for the client's timer, which would delay each refusal.
MAP(open_ports, BPF_MAP_TYPE_LRU_HASH, struct tuple, __u8, 4096, 0);

// Turns a reset into an acknowledgement that does not cover the SYN. The client stays in SYN-SENT
// (RFC 9293, section 3.10.7.3). The first time, Linux 5.6 and later retransmit at once.
INLINE void request_retransmission(struct __sk_buff *skb, __u32 at, __u32 sequence) {
  struct {
    __u32 acknowledged;
    __u8 length, flags;
    __u16 window;
  } old, new;
  if (load(skb, at + 8, &old, sizeof old)) return;
  new = old;
  new.acknowledged = sequence;
  new.flags = TCP_ACK;
  store(skb, at + 8, &new, sizeof new, 0);
  update_transport_sum(skb, at + 16, 0, (__u32)sum_difference(&old, 8, &new, 8, 0), 0);
}

// Handles a backend's response to a SYN.
FUNCTION void handle_response(struct __sk_buff *skb, const struct packet *packet,
                              const struct flow *reply, struct tuple *key) {
  invert(&reply->translated, key);
  struct flow *request = lookup(&transient_v1, key);
  key->from = (struct address){};
  key->from_port = 0;
  __u8 is_open = lookup(&open_ports, key) != 0;
  if (!(packet->tcp_flags & TCP_RST)) {
    if (!is_open) update(&open_ports, key, &is_open, BPF_ANY);
    return;
  }
  struct backend_key backend = {{key->network, key->to}, packet->from};
  struct service *service = lookup(&services_v1, &backend.service);
  if (!request || !service) return;
  __u32 count = service->backends;
  if (count == 1 && lookup(&backends_v1, &backend)) return;
  if (!count || request->retries > count || request->retries >= (is_open ? RETRIES_MAX : 1)) {
    delete(&open_ports, key);
    return;
  }
  request->state |= REFUSED;
  request_retransmission(skb, packet->transport_at, request->sequence);
}
