// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Reads the flow that a packet belongs to.

#pragma once
#include "maps.h"

enum role {
  MALFORMED,
  EXEMPT,  // needed for any communication, and useless without an allowed packet
  OPENING, // a SYN or an echo request, which is always judged as a new flow
  MIDSTREAM, // another TCP segment or an echo reply, which cannot open a flow
  DATAGRAM,
  ERROR, // an ICMP error, which quotes the packet that caused it
};

// What a packet says about its flow.
struct view {
  struct flow_key key;
  __u32 quoted_at;
  __u32 sender; // the sender's index in the key
  __u32 tcp_flags;
};

INLINE int is_mapped_ipv4(const struct address *address) {
  return !address->words[0] && !address->words[1] && address->words[2] == __builtin_bswap32(0xffff);
}

// Any total order serves, as long as it is the same for both directions.
INLINE int is_descending(const struct packet *packet) {
#pragma unroll
  for (int at = 3; at >= 0; at--)
    if (packet->from.words[at] != packet->to.words[at])
      return packet->from.words[at] > packet->to.words[at];
  return packet->from_port > packet->to_port;
}

INLINE enum role icmp_role(struct packet *packet, int is_ipv4, const __u16 *header) {
  __u8 type = *(const __u8 *)header;
  packet->protocol = IPPROTO_ICMP;
  if (is_ipv4 ? type == 3 || type == 11 || type == 12 : type >= 1 && type <= 4) return ERROR;
  // Multicast listener and neighbour discovery, except router advertisements and redirects.
  if (!is_ipv4 && ((type >= 130 && type <= 136 && type != 134) || type == 143)) return EXEMPT;
  if (type == (is_ipv4 ? 8 : 128)) {
    packet->from_port = header[2];
    return OPENING;
  }
  if (type != (is_ipv4 ? 0 : 129)) return OPENING;
  packet->to_port = header[2];
  return MIDSTREAM;
}

// Whether a first fragment ends inside its TCP header. Its flags would be read from the frame's
// padding, but the receiver takes them from the next fragment (RFC 1858).
INLINE int splits_tcp_header(struct __sk_buff *skb, int is_ipv4, __u32 transport_at) {
  __u16 length = 0;
  load(skb, ETH_HLEN + (is_ipv4 ? 2 : 4), &length, sizeof length);
  return ETH_HLEN + (is_ipv4 ? 0 : sizeof(struct ipv6hdr)) + BIG16(length) < transport_at + 20;
}

// A packet that an ICMP error quotes may end after eight bytes of its transport header.
FUNCTION enum role parse(struct __sk_buff *skb, __u32 at, struct view *view) {
  struct packet packet = {};
  int is_ipv4 = skb->protocol == BIG16(ETH_P_IP);
  if (!is_ipv4 && skb->protocol != BIG16(ETH_P_IPV6)) return MALFORMED;
  enum packet_kind kind = is_ipv4 ? parse_ipv4(skb, at, &packet) : parse_ipv6(skb, at, &packet);
  if (kind == IGNORED) return MALFORMED;
  // The receiver discards the later fragments of a packet whose first fragment was dropped.
  if (kind == LATER_FRAGMENT) return EXEMPT;
  __u8 protocol = packet.protocol;
  if (!is_ipv4 && (is_mapped_ipv4(&packet.from) || is_mapped_ipv4(&packet.to) ||
                   protocol == IPPROTO_HOPOPTS || protocol == IPPROTO_DSTOPTS ||
                   protocol == IPPROTO_ROUTING || protocol == IPPROTO_FRAGMENT))
    return MALFORMED;
  if (is_ipv4 && protocol == IPPROTO_IGMP) return EXEMPT;
  enum role role = DATAGRAM;
  __u16 header[7] = {};
  int is_icmp = protocol == (is_ipv4 ? IPPROTO_ICMP : IPPROTO_ICMPV6);
  if (protocol == IPPROTO_TCP && at == ETH_HLEN) {
    if (kind == FIRST_FRAGMENT && splits_tcp_header(skb, is_ipv4, packet.transport_at))
      return MALFORMED;
    if (load(skb, packet.transport_at, header, sizeof header)) return MALFORMED;
    view->tcp_flags = ((__u8 *)header)[13];
    role = (view->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN ? OPENING : MIDSTREAM;
  } else if (is_icmp || protocol == IPPROTO_TCP || protocol == IPPROTO_UDP ||
             protocol == IPPROTO_SCTP) {
    if (load(skb, packet.transport_at, header, 8)) return MALFORMED;
  }
  if (is_icmp) {
    role = icmp_role(&packet, is_ipv4, header);
  } else {
    packet.from_port = header[0];
    packet.to_port = header[1];
  }
  struct flow_key *key = &view->key;
  key->protocol = packet.protocol;
  view->quoted_at = packet.transport_at + 8;
  if (is_descending(&packet)) {
    view->sender = 1;
    key->addresses[1] = packet.from, key->addresses[0] = packet.to;
    key->ports[1] = packet.from_port, key->ports[0] = packet.to_port;
  } else {
    view->sender = 0;
    key->addresses[0] = packet.from, key->addresses[1] = packet.to;
    key->ports[0] = packet.from_port, key->ports[1] = packet.to_port;
  }
  return role;
}
