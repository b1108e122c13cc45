// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Responds on behalf of a virtual IP: to ARP and neighbour solicitations, and with ICMP errors and
// TCP resets.

#pragma once
#include "rewrite.h"

// A service without backends drops packets for this long before it rejects them, so that a client
// that retransmits reaches a backend that is just starting.
#define EMPTY_GRACE (3 * SECOND)

#define NEIGHBOUR_SOLICITATION 135
#define NEIGHBOUR_ADVERTISEMENT 136

INLINE __u16 checksum_of(const void *data, __u32 length, __u32 seed) {
  __u32 sum = sum_difference(0, 0, data, length, seed);
  sum = (sum & 0xffff) + (sum >> 16);
  return ~((sum & 0xffff) + (sum >> 16));
}

// These write the IP header of a response with `length` bytes of payload, and return the sum of the
// payload's pseudo-header.
INLINE __u32 store_ipv4_header(struct __sk_buff *skb, const struct address *from,
                               const struct address *to, __u8 protocol, __u16 length) {
  struct iphdr ip = {.version = 4, .ihl = 5, .ttl = 64, .protocol = protocol};
  ip.tot_len = BIG16(sizeof ip + length);
  ip.saddr = from->words[3];
  ip.daddr = to->words[3];
  ip.check = checksum_of(&ip, sizeof ip, 0);
  store(skb, ETH_HLEN, &ip, sizeof ip, 0);
  return sum_difference(0, 0, &ip.saddr, 8, BIG16(length) + BIG16(protocol));
}

INLINE __u32 store_ipv6_header(struct __sk_buff *skb, const struct address *from,
                               const struct address *to, __u8 protocol, __u16 length) {
  struct ipv6hdr ip = {
      .version = 6, .payload_len = BIG16(length), .nexthdr = protocol, .hop_limit = 255};
  __builtin_memcpy(&ip.saddr, from, sizeof ip.saddr);
  __builtin_memcpy(&ip.daddr, to, sizeof ip.daddr);
  store(skb, ETH_HLEN, &ip, sizeof ip, 0);
  return sum_difference(0, 0, &ip.saddr, 32, BIG16(length) + BIG16(protocol));
}

// Replaces a packet for a service without backends with an ICMP "host unreachable" error.
FUNCTION int reject(struct __sk_buff *skb) {
  struct packet packet = {};
  parse(skb, ETH_HLEN, &packet);
  struct service *service = service_at(skb, &packet.to);
  if (!service || service->backends) return TC_ACT_SHOT;
  __u64 now = now_ns();
  if (!service->first_rejected_ns) service->first_rejected_ns = now;
  if (now < service->first_rejected_ns + EMPTY_GRACE) return TC_ACT_SHOT;
  struct {
    __u8 type, code;
    __u16 checksum;
    __u32 unused;
    __u8 quoted[sizeof(struct ipv6hdr) + 8];
  } error = {};
  if (is_ipv4(skb)) {
    const __u32 at = ETH_HLEN + sizeof(struct iphdr), length = 8 + sizeof(struct iphdr) + 8;
    if (load(skb, ETH_HLEN, error.quoted, length - 8) || resize(skb, at + length, 0))
      return TC_ACT_SHOT;
    error.type = 3, error.code = 1;
    error.checksum = checksum_of(&error, length, 0);
    store_ipv4_header(skb, &packet.to, &packet.from, IPPROTO_ICMP, length);
    store(skb, at, &error, length, 0);
  } else {
    const __u32 at = ETH_HLEN + sizeof(struct ipv6hdr);
    if (load(skb, ETH_HLEN, error.quoted, sizeof error.quoted) || resize(skb, at + sizeof error, 0))
      return TC_ACT_SHOT;
    error.type = 1, error.code = 3;
    __u32 seed = store_ipv6_header(skb, &packet.to, &packet.from, IPPROTO_ICMPV6, sizeof error);
    error.checksum = checksum_of(&error, sizeof error, seed);
    store(skb, at, &error, sizeof error, 0);
  }
  return return_to_sender(skb);
}

// Replaces a client's segment with the reset that a host without the connection would send.
FUNCTION int reset_connection(struct __sk_buff *skb) {
  struct packet packet = {};
  parse(skb, ETH_HLEN, &packet);
  struct {
    __u16 from_port, to_port;
    __u32 sequence, acknowledged;
    __u8 length, flags;
    __u16 window, checksum, urgent;
  } tcp = {packet.to_port, packet.from_port, .length = 5 << 4, .flags = TCP_RST};
  __u32 at = ETH_HLEN + (is_ipv4(skb) ? sizeof(struct iphdr) : sizeof(struct ipv6hdr));
  if ((packet.tcp_flags & (TCP_ACK | TCP_RST)) != TCP_ACK ||
      load(skb, packet.transport_at + 8, &tcp.sequence, 4) || resize(skb, at + sizeof tcp, 0))
    return TC_ACT_SHOT;
  __u32 seed = is_ipv4(skb)
                   ? store_ipv4_header(skb, &packet.to, &packet.from, IPPROTO_TCP, sizeof tcp)
                   : store_ipv6_header(skb, &packet.to, &packet.from, IPPROTO_TCP, sizeof tcp);
  store(skb, at, &tcp, sizeof tcp, 0);
  // If the segment's checksum is offloaded, the kernel applies only the first update.
  update_transport_sum(skb, at + 16, 0, seed, BPF_F_PSEUDO_HDR);
  update_transport_sum(skb, at + 16, 0, (__u32)sum_difference(0, 0, &tcp, sizeof tcp, 0), 0);
  return return_to_sender(skb);
}

// A removed service still answers, because its open connections need the neighbour entry.
INLINE int answers_for(struct __sk_buff *skb, const struct address *address) {
  struct service *service = service_at(skb, address);
  return service && is_zero(&service->owner);
}

FUNCTION int answer_arp(struct __sk_buff *skb) {
  struct party {
    struct mac mac;
    __u16 ip[2];
  };
  struct {
    __u16 operation;
    struct party sender, target;
  } arp;
  const __u32 at = ETH_HLEN + 6;
  if (load(skb, at, &arp, sizeof arp) || arp.operation != BIG16(1)) return CONTINUE;
  struct party client = arp.sender;
  struct address target = {
      {0, 0, __builtin_bswap32(0xffff), arp.target.ip[0] | arp.target.ip[1] << 16}};
  // Probes and announcements are not questions about a service.
  __u32 sender = client.ip[0] | client.ip[1] << 16;
  if (!sender || sender == target.words[3] || !answers_for(skb, &target)) return CONTINUE;
  arp.operation = BIG16(2);
  arp.sender = (struct party){SERVICE_MAC, {arp.target.ip[0], arp.target.ip[1]}};
  arp.target = client;
  return store(skb, at, &arp, sizeof arp, 0) ? TC_ACT_SHOT : return_to_sender(skb);
}

FUNCTION int answer_solicitation(struct __sk_buff *skb) {
  struct packet packet = {};
  parse(skb, ETH_HLEN, &packet);
  struct {
    __u8 type, code;
    __u16 checksum;
    __u32 flags;
    struct address target;
    __u8 option, option_length;
    struct mac mac;
  } message = {};
  const __u32 at = ETH_HLEN + sizeof(struct ipv6hdr);
  // Duplicate address detection has no source address, and is not a question about a service.
  if (packet.transport_at != at || !packet.from.words[0] || load(skb, at, &message, 24) ||
      message.type != NEIGHBOUR_SOLICITATION || !answers_for(skb, &message.target))
    return CONTINUE;
  if (resize(skb, at + sizeof message, 0)) return TC_ACT_SHOT;
  message.type = NEIGHBOUR_ADVERTISEMENT;
  message.checksum = 0;
  message.flags = __builtin_bswap32(0x60000000); // solicited, override
  message.option = 2, message.option_length = 1; // target link-layer address
  message.mac = SERVICE_MAC;
  __u32 seed =
      store_ipv6_header(skb, &message.target, &packet.from, IPPROTO_ICMPV6, sizeof message);
  message.checksum = checksum_of(&message, sizeof message, seed);
  return store(skb, at, &message, sizeof message, 0) ? TC_ACT_SHOT : return_to_sender(skb);
}
