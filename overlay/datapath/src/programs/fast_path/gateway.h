// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Routes TCP and UDP between a network and its host, in place of the network's namespace (ADR 58).
// A packet that the namespace might drop, answer or fragment takes the bridge path.

#pragma once
#include "../host_frames.h"
#include "encapsulation.h"

// 169.254.237.254, the network's end of the egress link.
#define EGRESS_ADDRESS BIG32(0xa9feedfe)
#define TCP_FLAGS_AT 13
#define TCP_SYN 0x02
#define SLOT_BITS 6

// All zeros if the network lacks the address family.
struct subnet {
  struct address gateway, mask;
};

struct gateway {
  __u32 egress, tunnel; // ifindexes in the network's namespace
  struct subnet ipv4, ipv6;
  __u16 mac[3], padding;
};

// A result of the namespace's routing and neighbour tables, cached for one jiffy.
struct next_hop {
  __u64 tick;
  __u64 probed; // when a SYN last took the bridge path
  struct address to;
  __u32 scope; // the segment and the address family
  __u32 link;
  __u16 macs[6]; // destination, source
};

MAP(gateways, BPF_MAP_TYPE_HASH, __u32, struct gateway, 4096, BPF_F_NO_PREALLOC);
MAP(next_hops, BPF_MAP_TYPE_PERCPU_ARRAY, __u32, struct next_hop, 1 << SLOT_BITS, 0);
// The jiffy of the last merged packet for the host, by outer source port.
MAP(merged, BPF_MAP_TYPE_PERCPU_ARRAY, __u32, __u64, 1 << SLOT_BITS, 0);

struct routed {
  struct address from, to;
  // The four bytes of the IP header that contain the TTL, before and after routing.
  __u32 ttl_word, next_ttl_word;
  __u16 to_port;
  __u8 protocol, is_from_subnet, is_to_subnet;
};

INLINE int is_host_mac(const __u8 *mac) { return *(const __u16 *)mac == HOST_MAC_PREFIX; }

INLINE int is_gateway_mac(const struct gateway *gateway, const __u8 *mac) {
  const __u16 *words = (const __u16 *)mac;
  return words[0] == gateway->mac[0] && words[1] == gateway->mac[1] && words[2] == gateway->mac[2];
}

INLINE int contains(const struct subnet *subnet, const struct address *address, int words) {
  __u32 difference = 0;
#pragma unroll
  for (int at = 0; at < words; at++)
    difference |= (address->words[at] ^ subnet->gateway.words[at]) & subnet->mask.words[at];
  return !difference;
}

// The host's end of the egress link accepts 127.0.0.0/8, so this check protects local services.
INLINE int is_routable_ipv4(__u32 address) {
  __u8 first = address;
  return first && first != 127 && first < 224 && address != EGRESS_ADDRESS;
}

// Excludes the unspecified, loopback, mapped, link-local and multicast addresses.
INLINE int is_routable_ipv6(const struct address *address) {
  return address->words[0] && (__u8)address->words[0] < 0xfe;
}

INLINE int read_ipv4(struct __sk_buff *skb, __u32 at, const struct subnet *subnet,
                     struct routed *packet) {
  struct {
    struct iphdr ip;
    struct udphdr ports;
  } h;
  if (!subnet->mask.words[0] || load(skb, at, &h, sizeof h)) return 0;
  if (h.ip.version != 4 || h.ip.ihl != 5 || h.ip.frag_off & FRAGMENTED || h.ip.ttl <= 1) return 0;
  if (at + BIG16(h.ip.tot_len) != skb->len) return 0;
  if (!is_routable_ipv4(h.ip.saddr) || !is_routable_ipv4(h.ip.daddr)) return 0;
  __u32 own = subnet->gateway.words[0], broadcast = own | ~subnet->mask.words[0];
  if (h.ip.saddr == own || h.ip.saddr == broadcast) return 0;
  packet->from.words[0] = h.ip.saddr, packet->to.words[0] = h.ip.daddr;
  packet->protocol = h.ip.protocol, packet->to_port = h.ports.dest;
  packet->is_from_subnet = contains(subnet, &packet->from, 1);
  packet->is_to_subnet = contains(subnet, &packet->to, 1);
  __builtin_memcpy(&packet->ttl_word, &h.ip.ttl, 4);
  // A wrong checksum stays wrong, so the receiver drops the packet.
  __u32 check = h.ip.check + BIG16(0x100);
  packet->next_ttl_word = (__u16)(packet->ttl_word - 1) | (check + ((check + 1) >> 16)) << 16;
  return 1;
}

INLINE int read_ipv6(struct __sk_buff *skb, __u32 at, const struct subnet *subnet,
                     struct routed *packet) {
  struct {
    struct ipv6hdr ip;
    struct udphdr ports;
  } h;
  if (!subnet->mask.words[0] || load(skb, at, &h, sizeof h)) return 0;
  if (h.ip.version != 6 || h.ip.hop_limit <= 1) return 0;
  if (at + sizeof h.ip + BIG16(h.ip.payload_len) != skb->len) return 0;
  __builtin_memcpy(&packet->from, &h.ip.saddr, sizeof packet->from);
  __builtin_memcpy(&packet->to, &h.ip.daddr, sizeof packet->to);
  if (!is_routable_ipv6(&packet->from) || !is_routable_ipv6(&packet->to)) return 0;
  packet->protocol = h.ip.nexthdr, packet->to_port = h.ports.dest;
  packet->is_from_subnet = contains(subnet, &packet->from, 4);
  packet->is_to_subnet = contains(subnet, &packet->to, 4);
  __builtin_memcpy(&packet->ttl_word, &h.ip.payload_len, 4);
  packet->next_ttl_word = packet->ttl_word - BIG32(1);
  return 1;
}

// Reads the IP packet at `at`. Returns 0 unless a router would change nothing but its TTL.
INLINE int read_routed(struct __sk_buff *skb, __u32 at, __u16 type, const struct gateway *gateway,
                       struct routed *packet) {
  int is_read = type == BIG16(ETH_P_IP)
                    ? read_ipv4(skb, at, &gateway->ipv4, packet)
                    : type == BIG16(ETH_P_IPV6) && read_ipv6(skb, at, &gateway->ipv6, packet);
  return is_read && (packet->protocol == IPPROTO_TCP || packet->protocol == IPPROTO_UDP);
}

// Must accept no packet that the namespace's table `weft-guard` drops (`firewall/guard.rs`).
INLINE int may_leave(const struct routed *packet, const struct settings *own) {
  if (packet->protocol == IPPROTO_UDP && packet->to_port == own->port) return 0;
  return packet->is_from_subnet && !packet->is_to_subnet;
}

INLINE struct next_hop *next_hop(struct __sk_buff *skb, const struct gateway *gateway,
                                 const struct address *to) {
  __u32 scope = skb->tc_classid << 16 | skb->protocol;
  __u32 slot = (BIG32(to->words[0] ^ to->words[3]) ^ scope) * 0x9e3779b1 >> (32 - SLOT_BITS);
  struct next_hop *hop = lookup(&next_hops, &slot);
  __u64 now = tick();
  if (!hop) return 0;
  if (hop->tick == now && hop->scope == scope && same(&hop->to, to)) return hop;
  struct bpf_fib_lookup way = {.ifindex = gateway->egress};
  way.family = skb->protocol == BIG16(ETH_P_IP) ? FAMILY_IPV4 : FAMILY_IPV6;
  __builtin_memcpy(way.ipv6_dst, to, sizeof *to);
  // Older kernels report success with a zero MAC for an unresolved neighbour.
  if (route(skb, &way, sizeof way, 0) || !sum_of(way.dmac, ETH_ALEN)) return 0;
  hop->tick = now, hop->scope = scope, hop->to = *to, hop->link = way.ifindex;
  __builtin_memcpy(hop->macs, way.dmac, ETH_ALEN);
  __builtin_memcpy(hop->macs + 3, way.smac, ETH_ALEN);
  return hop;
}

// Writes through a helper. With direct writes, the kernel would copy the headers of every TCP
// packet that enters the program, also between containers.
INLINE int rewrite(struct __sk_buff *skb, const __u16 *macs, __u32 ttl_word) {
  long failed = skb->protocol == BIG16(ETH_P_IP)
                    ? store(skb, ETH_HLEN + 8, &ttl_word, 4, 0)
                    : store(skb, ETH_HLEN + 4, &ttl_word, 4, BPF_F_RECOMPUTE_CSUM);
  return failed || store(skb, 0, macs, 2 * ETH_ALEN, 0);
}

// Passes a frame for the gateway to the host's end of the egress link.
INLINE int to_gateway(struct __sk_buff *skb, const struct settings *own) {
  __u32 number = skb->tc_classid;
  struct gateway *gateway = lookup(&gateways, &number);
  struct ethhdr *eth = head(skb, ETH_HLEN);
  if (!gateway || !eth || !is_gateway_mac(gateway, eth->h_dest)) return BRIDGE_PATH;
  struct segment *segment = standing(number);
  if (!segment || !has_valid_source(eth) || !fits(skb, segment->mtu)) return BRIDGE_PATH;
  struct routed packet = {};
  if (!read_routed(skb, ETH_HLEN, skb->protocol, gateway, &packet)) return BRIDGE_PATH;
  if (!may_leave(&packet, own)) return BRIDGE_PATH;
  struct next_hop *hop = next_hop(skb, gateway, &packet.to);
  if (!hop || hop->link != gateway->egress || retype(skb, FOR_THIS_HOST)) return BRIDGE_PATH;
  if (rewrite(skb, hop->macs, packet.next_ttl_word)) return TC_ACT_SHOT;
  // Unlike a veth, a redirect keeps the mark. On the host, a mark admits packets to other networks.
  skb->mark = 0;
  return redirect_peer(gateway->egress, 0);
}

// Whether the inner packet at `at`, which is for a host's MAC address, can take the fast path.
//
// A merged packet cannot: it would keep the tunnel's GSO flags, and the host may forward it to a
// network card. The flow's next packets follow it, so that they do not overtake it.
INLINE int is_for_gateway(struct __sk_buff *skb, __u32 at, const struct tunnel *tunnel,
                          const struct gateway *gateway, const struct settings *own) {
  __u32 slot = BIG16(tunnel->udp.source) % (1 << SLOT_BITS);
  __u64 *last = lookup(&merged, &slot), now = tick();
  if (!last) return 0;
  if (skb->gso_size) *last = now;
  struct routed packet = {};
  return now - *last > 1 && read_routed(skb, at, tunnel->inner.h_proto, gateway, &packet) &&
         may_leave(&packet, own);
}

// Returns a frame from the transit veth to the bridge path, as if the VXLAN device had received it.
INLINE int to_tunnel_device(struct __sk_buff *skb) {
  __u32 number = skb->tc_classid;
  struct gateway *gateway = lookup(&gateways, &number);
  return gateway ? send(gateway->tunnel, BPF_F_INGRESS) : TC_ACT_SHOT;
}

// The kernel verifies only the neighbour entries that it uses. So a SYN, which no packet of its
// connection can overtake, takes the bridge path every 256 jiffies.
INLINE int probes_neighbour(struct __sk_buff *skb, struct next_hop *hop) {
  if (hop->tick - hop->probed < 256) return 0;
  __u32 header = skb->protocol == BIG16(ETH_P_IP) ? sizeof(struct iphdr) : sizeof(struct ipv6hdr);
  __u8 flags;
  if (load(skb, ETH_HLEN + header + TCP_FLAGS_AT, &flags, 1) || !(flags & TCP_SYN)) return 0;
  hop->probed = hop->tick;
  return 1;
}

INLINE int to_remote_endpoint(struct __sk_buff *skb, struct settings *own, struct location *to,
                              struct segment *segment, const struct routed *packet,
                              const struct next_hop *hop) {
  if (own->used != ALL || skb->len > 0xffff - ADDED_BY_IPV6) return BRIDGE_PATH;
  // The host's GRO can merge datagrams into a list, which cannot be segmented in a tunnel.
  if (skb->gso_size && packet->protocol != IPPROTO_TCP) return BRIDGE_PATH;
  __u32 host = skb->cb[HOST_MAC_WORD];
  __u16 macs[] = {hop->macs[0], hop->macs[1], hop->macs[2], HOST_MAC_PREFIX, host, host >> 16};
  __u16 before[6];
  if (load(skb, 0, before, sizeof before)) return BRIDGE_PATH;
  if (rewrite(skb, macs, packet->next_ttl_word)) return TC_ACT_SHOT;
  int verdict = to_another_host(skb, own, to, segment);
  return verdict == BRIDGE_PATH && rewrite(skb, before, packet->ttl_word) ? TC_ACT_SHOT : verdict;
}

SECTION("classifier") int from_gateway(struct __sk_buff *skb) {
  __u32 number = skb->tc_classid, note = skb->cb[HOST_NOTE_WORD];
  skb->cb[HOST_NOTE_WORD] = 0;
  // The host isolates networks with a route to a MAC address that does not exist (ADR 32).
  if (skb->pkt_type != FOR_THIS_HOST || skb->vlan_present) return BRIDGE_PATH;
  struct settings *own = settings();
  if (!own || own->used == NOTHING) return BRIDGE_PATH;
  struct gateway *gateway = lookup(&gateways, &number);
  if (!gateway) return BRIDGE_PATH;
  struct segment *segment = standing(number);
  if (!segment || !fits(skb, segment->mtu)) return BRIDGE_PATH;
  struct routed packet = {};
  if (!read_routed(skb, ETH_HLEN, skb->protocol, gateway, &packet)) return BRIDGE_PATH;
  struct next_hop *hop = packet.is_to_subnet ? next_hop(skb, gateway, &packet.to) : 0;
  if (!hop || hop->link == gateway->egress) return BRIDGE_PATH;
  struct location *to = location(number, (__u8 *)hop->macs);
  if (!to || (packet.protocol == IPPROTO_TCP && probes_neighbour(skb, hop))) return BRIDGE_PATH;
  if (to->port)
    return rewrite(skb, hop->macs, packet.next_ttl_word) ? TC_ACT_SHOT : redirect_peer(to->port, 0);
  if (note != HOST_FORWARDS) return BRIDGE_PATH;
  return to_remote_endpoint(skb, own, to, segment, &packet, hop);
}
