// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Adds the VXLAN headers to a frame for another host.

#pragma once
#include "maps.h"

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
  __u32 bytes = skb->len;
  int verdict = is_ipv4 ? by_ipv4(skb, own, to, segment, &around)
                        : by_ipv6(skb, own, to, segment, &around);
  struct traffic *traffic = verdict == BRIDGE_PATH ? 0 : lookup(&segment_traffic, &segment->vni);
  return traffic ? counted(&traffic->sent, bytes, verdict) : verdict;
}
