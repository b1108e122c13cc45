// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The load balancer: translates a service's virtual IP to a backend at the client's bridge port,
// and translates replies back where they enter the network's namespace (ADR 42).
//
//   client ─ port ▸ from_port ─ bridge or fast path ─ backend
//   remote backend ─ VXLAN device or transit veth ▸ from_tunnel ─ port ─ client
//   local backend ─ port ▸ from_port ─ port ─ client
//
// The class id of each filter is the number of its network. `scripts/ebpf` compiles this.

#include "bypass.h"
#include "flows.h"
#include "responses.h"
#include "retries.h"
#include "rewrite.h"

// Later fragments have no ports, so they follow an entry that the first fragment leaves.
INLINE int translate(struct __sk_buff *skb, const struct packet *packet, enum packet_kind kind,
                     const struct flow *flow, struct tuple *scratch) {
  if (kind == FIRST_FRAGMENT) {
    fragment_tuple_of(skb, packet, scratch);
    update(&datagrams_v1, scratch, flow, BPF_ANY);
  }
  // Policies apply to the translated request.
  if (!flow->is_reply) skb->cb[POLICY_MARK_WORD] = 0;
  rewrite(skb, packet, kind, &flow->translated);
  return deliver(skb, flow);
}

// With a `key`, the flow's next packets bypass the load balancer.
INLINE int leave_untranslated(struct __sk_buff *skb, const struct packet *packet,
                              enum packet_kind kind, const struct tuple *key,
                              struct tuple *scratch) {
  if (kind == FIRST_FRAGMENT) {
    // An earlier datagram with this id may have been translated.
    fragment_tuple_of(skb, packet, scratch);
    delete(&datagrams_v1, scratch);
  } else if (key && (key->protocol == IPPROTO_TCP || key->protocol == IPPROTO_UDP)) {
    set_bypass(key, 1);
  }
  return CONTINUE;
}

// Translates an ICMP error like a packet in the opposite direction of the packet that it quotes.
// The quoted transport checksum stays as it is, because receivers do not check it (RFC 5508).
FUNCTION int translate_error(struct __sk_buff *skb) {
  struct packet packet = {}, quoted = {};
  struct tuple key, new;
  struct flow flow;
  parse(skb, ETH_HLEN, &packet);
  __u32 quoted_at = packet.transport_at + 8, checksum_at = packet.transport_at + 2;
  enum packet_kind kind = parse(skb, quoted_at, &quoted);
  if (kind != COMPLETE && kind != FIRST_FRAGMENT) return CONTINUE;
  tuple_of(skb, &quoted, &new);
  invert(&new, &key);
  int is_established;
  struct flow *found = find(&key, &is_established);
  if (!found || !same_address(&packet.to, &key.to)) return CONTINUE;
  flow = *found;
  invert(&flow.translated, &new);
  __u32 difference = rewrite_addresses(skb, quoted_at, &quoted, &new, 0);
  if (!is_ipv4(skb)) update_transport_sum(skb, checksum_at, 0, difference, 0);
  rewrite_port(skb, &quoted, &new, checksum_at, 0);
  tuple_of(skb, &packet, &new);
  new.to = flow.translated.to;
  if (same_address(&packet.from, &key.from)) new.from = flow.translated.from;
  rewrite(skb, &packet, ICMP_ERROR, &new);
  return deliver(skb, &flow);
}

// Points `flow` at a random backend, or for a retry at the one after its previous backend. Returns
// 0 if the service has none.
INLINE int choose_backend(struct __sk_buff *skb, const struct service *service, struct flow *flow) {
  struct tuple *translated = &flow->translated;
  __u32 count = service->backends;
  struct frame frame;
  if (!count || load(skb, 0, &frame, sizeof frame)) return 0;
  flow->slot = (flow->retries ? flow->slot + 1U : random()) % count;
  struct slot_key key = {{translated->network, translated->to}, flow->slot};
  struct backend *backend = lookup(&slots_v1, &key);
  if (!backend) {
    // The agent has just removed the last slot.
    key.index = 0;
    if (!(backend = lookup(&slots_v1, &key))) return 0;
  }
  translated->to = backend->address;
  flow->next_hop = backend->next_hop;
  if (same_address(&translated->to, &translated->from) || same_mac(&flow->next_hop, &frame.from)) {
    // A container drops packets that arrive from its own address.
    translated->from = key.service.address;
    flow->delivery = TO_SENDER;
  } else {
    // A client in another subnet has addressed the gateway, which can reach every backend.
    flow->delivery = same_mac(&frame.to, &service->gateway) ? AS_ADDRESSED : TO_NEXT_HOP;
  }
  return 1;
}

// Whether a packet that is not for a service can stay as it is. It cannot if a flow to a service
// already uses its tuple.
INLINE int stays_direct(const struct tuple *key, const struct packet *packet,
                        struct tuple *scratch) {
  if (!has_translatable_port(key)) return 1;
  if (key->protocol == IPPROTO_TCP ? !is_syn(packet) : lookup(&direct_v1, key) != 0) return 1;
  if (is_taken(key, key, 1, scratch)) return 0;
  if (key->protocol == IPPROTO_TCP) forget_ended_reply(key, scratch);
  note_direct(key);
  return 1;
}

// A client's neighbour cache may have the service MAC for an address that has gone to a container.
INLINE void redirect_to_owner(struct __sk_buff *skb, const struct service *service) {
  struct mac to, service_mac = SERVICE_MAC;
  if (!load(skb, 0, &to, sizeof to) && same_mac(&to, &service_mac))
    store(skb, 0, &service->owner, ETH_ALEN, 0);
}

// Results that leave a packet to another stage, in addition to tc's verdicts.
enum next_stage { DISCOVERY = 100, ERROR, NO_BACKEND, SEND_RESET };

INLINE int handle(struct __sk_buff *skb, int is_from_port) {
  if (skb->vlan_present) return CONTINUE;
  struct packet packet = {};
  struct tuple key, scratch;
  struct flow flow;
  enum packet_kind kind = parse(skb, ETH_HLEN, &packet);
  if (kind == IGNORED)
    return is_from_port && packet.protocol == IPPROTO_ICMPV6 ? DISCOVERY : CONTINUE;
  if (kind == ICMP_ERROR) return ERROR;
  if (kind == LATER_FRAGMENT) {
    fragment_tuple_of(skb, &packet, &key);
    struct flow *first = lookup(&datagrams_v1, &key);
    if (!first) return CONTINUE;
    flow = *first;
    return translate(skb, &packet, kind, &flow, &scratch);
  }
  tuple_of(skb, &packet, &key);
  int is_established;
  struct flow *entry = find(&key, &is_established);
  if (entry) flow = *entry;
  if (entry && flow.is_reply) {
    int is_expired = key.protocol != IPPROTO_TCP && flow.seen_ns + IDLE_TIMEOUT < now_ns();
    if (is_expired || is_syn(&packet) || yields_to_direct(&key, entry, packet.tcp_flags, &scratch))
      entry = 0;
  } else if (!is_from_port) {
    entry = 0;
  }
  if (!entry && !is_from_port) return leave_untranslated(skb, &packet, kind, &key, &scratch);
  if (!entry) flow.retries = flow.slot = 0;
  __u32 sequence = 0;
  if (is_from_port && is_syn(&packet)) load(skb, packet.transport_at + 4, &sequence, 4);
  if (is_from_port && entry && !flow.is_reply) {
    // The client responds to `request_retransmission` with a reset.
    if (flow.state & REFUSED && !is_syn(&packet)) return TC_ACT_SHOT;
    enum continuation next =
        continuation_of(&key, &flow, is_established, &packet, sequence, &scratch);
    if (next == BACKEND_GONE) {
      advance(&key, entry, &flow, is_established, TCP_RST, &scratch);
      return SEND_RESET;
    }
    if (next == NEW_FLOW) {
      forget(&key, &flow, &scratch);
      flow.retries = flow.state & REFUSED && flow.sequence == sequence ? flow.retries + 1 : 0;
      entry = 0;
    }
  }
  if (entry) {
    if (flow.state & AWAITS_SYN) handle_response(skb, &packet, &flow, &scratch);
    if (!(flow.state & DRAINING))
      advance(&key, entry, &flow, is_established, packet.tcp_flags, &scratch);
    return translate(skb, &packet, kind, &flow, &scratch);
  }
  struct service *service = service_at(skb, &key.to);
  int has_owner = service && !is_zero(&service->owner);
  if (has_owner) {
    redirect_to_owner(skb, service);
    service = 0;
  }
  if (!service && stays_direct(&key, &packet, &scratch))
    return leave_untranslated(skb, &packet, kind, has_owner ? 0 : &key, &scratch);
  if (is_paused() && key.protocol == IPPROTO_TCP) return TC_ACT_SHOT;
  // A TCP segment without a flow goes to a backend too, which resets the connection.
  flow.translated = key, flow.seen_ns = now_ns(), flow.sequence = sequence;
  flow.next_hop = (struct mac){};
  flow.delivery = flow.is_reply = flow.state = 0;
  if (service && !choose_backend(skb, service, &flow)) return NO_BACKEND;
  if (!choose_port(&key, &flow.translated, &scratch)) return TC_ACT_SHOT;
  store_reply(&key, &flow, &packet, &scratch);
  update(lru_table(&key), &key, &flow, BPF_ANY);
  set_bypass(&key, 0);
  return translate(skb, &packet, kind, &flow, &scratch);
}

FUNCTION int handle_from_port(struct __sk_buff *skb) { return handle(skb, 1); }

FUNCTION int handle_from_tunnel(struct __sk_buff *skb) { return handle(skb, 0); }

SECTION("classifier") int from_port(struct __sk_buff *skb) {
  if (skb->protocol == BIG16(ETH_P_ARP)) return skb->vlan_present ? CONTINUE : answer_arp(skb);
  if (is_bypassed(skb)) return CONTINUE;
  int verdict = handle_from_port(skb);
  if (verdict == DISCOVERY) return answer_solicitation(skb);
  if (verdict == NO_BACKEND) return reject(skb);
  if (verdict == SEND_RESET) return reset_connection(skb);
  return verdict == ERROR ? translate_error(skb) : verdict;
}

SECTION("classifier") int from_tunnel(struct __sk_buff *skb) {
  if (is_bypassed(skb)) return CONTINUE;
  int verdict = handle_from_tunnel(skb);
  return verdict == ERROR ? translate_error(skb) : verdict;
}

char terms[] SECTION("license") = "GPL";
