// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Reads and rewrites the addresses and ports of packets.

#pragma once
#include "maps.h"

// A packet that an ICMP error quotes may end after eight bytes of its transport header.
INLINE enum packet_kind parse(struct __sk_buff *skb, __u32 at, struct packet *packet) {
  if (!is_ipv4(skb) && skb->protocol != BIG16(ETH_P_IPV6)) return IGNORED;
  enum packet_kind kind = is_ipv4(skb) ? parse_ipv4(skb, at, packet) : parse_ipv6(skb, at, packet);
  if (kind == IGNORED || kind == LATER_FRAGMENT) return kind;
  __u16 header[7] = {};
  __u8 protocol = packet->protocol;
  if ((protocol != IPPROTO_TCP || load(skb, packet->transport_at, header, sizeof header)) &&
      load(skb, packet->transport_at, header, 8))
    return IGNORED;
  if (protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == IPPROTO_SCTP) {
    packet->from_port = header[0];
    packet->to_port = header[1];
    packet->tcp_flags = ((__u8 *)header)[13];
  } else if (is_icmp(protocol)) {
    __u8 type = *(__u8 *)header;
    if (is_ipv4(skb) ? type == 3 || type == 11 || type == 12 : type < 128) return ICMP_ERROR;
    if (type == (is_ipv4(skb) ? 8 : 128)) {
      packet->from_port = header[2];
    } else if (type == (is_ipv4(skb) ? 0 : 129)) {
      packet->to_port = header[2];
    } else {
      return IGNORED;
    }
  }
  return kind;
}

// Writes the addresses of `new` into the IP header at `at`. Returns the change of their checksum.
INLINE __u32 rewrite_addresses(struct __sk_buff *skb, __u32 at, const struct packet *old,
                               const struct tuple *new, __u64 ipv6_flags) {
  __u32 difference = sum_difference(&old->from, 32, &new->from, 32, 0);
  if (is_ipv4(skb)) {
    __u32 both[2] = {new->from.words[3], new->to.words[3]};
    store(skb, at + __builtin_offsetof(struct iphdr, saddr), both, sizeof both, 0);
    update_ip_sum(skb, at + __builtin_offsetof(struct iphdr, check), 0, difference, 0);
  } else {
    store(skb, at + __builtin_offsetof(struct ipv6hdr, saddr), &new->from, 32, ipv6_flags);
  }
  return difference;
}

// Only the client's port is ever translated.
INLINE void rewrite_port(struct __sk_buff *skb, const struct packet *old, const struct tuple *new,
                         __u32 checksum_at, __u64 flags) {
  int is_source = old->from_port != new->from_port;
  __u16 before = is_source ? old->from_port : old->to_port;
  __u16 after = is_source ? new->from_port : new->to_port;
  if (before == after) return;
  __u32 offset = is_icmp(old->protocol) ? 4 : is_source ? 0 : 2;
  store(skb, old->transport_at + offset, &after, sizeof after, 0);
  update_transport_sum(skb, checksum_at, before, after, flags | sizeof after);
}

FUNCTION void rewrite(struct __sk_buff *skb, const struct packet *packet, enum packet_kind kind,
                      const struct tuple *new) {
  // With BPF_F_PSEUDO_HDR, the kernel subtracts the difference from a network card's checksum of
  // the whole packet, as IPv4 needs. For IPv6, BPF_F_RECOMPUTE_CSUM adds the difference first.
  __u32 difference = rewrite_addresses(skb, ETH_HLEN, packet, new, BPF_F_RECOMPUTE_CSUM);
  __u8 protocol = packet->protocol;
  if (kind == LATER_FRAGMENT) return;
  if (protocol != IPPROTO_TCP && protocol != IPPROTO_UDP && !is_icmp(protocol)) return;
  __u32 at = packet->transport_at;
  at += protocol == IPPROTO_TCP ? 16 : protocol == IPPROTO_UDP ? 6 : 2;
  __u64 flags = protocol == IPPROTO_UDP ? BPF_F_MARK_MANGLED_0 : 0;
  if (protocol != IPPROTO_ICMP)
    update_transport_sum(skb, at, 0, difference, flags | BPF_F_PSEUDO_HDR);
  rewrite_port(skb, packet, new, at, flags);
}

INLINE int return_to_sender(struct __sk_buff *skb) {
  struct mac macs[2] = {{}, SERVICE_MAC};
  if (load(skb, ETH_ALEN, macs, ETH_ALEN) || store(skb, 0, macs, sizeof macs, 0))
    return TC_ACT_SHOT;
  return redirect(skb->ifindex, 0);
}

INLINE int deliver(struct __sk_buff *skb, const struct flow *flow) {
  if (flow->delivery == TO_SENDER) return return_to_sender(skb);
  if (flow->delivery == TO_NEXT_HOP && store(skb, 0, &flow->next_hop, ETH_ALEN, 0))
    return TC_ACT_SHOT;
  return CONTINUE;
}
