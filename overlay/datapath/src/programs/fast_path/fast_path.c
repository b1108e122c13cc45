// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The eBPF fast path: endpoints' packets bypass the bridge and the VXLAN device. Packets that these
// programs cannot handle take the bridge path. Both paths use the same wire format.
//
//   endpoint ─ port ▸ from_endpoint ─┬─ port ─ endpoint                  on the same host
//                                    └─ transit ▸ to_host ─ uplink ─ ─   to another host
//   ─ ─ uplink ▸ from_host ─ transit ▸ to_endpoint ─ port ─ endpoint
//   host ─ egress link ▸ from_gateway ─ port or transit
//
// `from_endpoint` and `to_endpoint` pass frames for the gateway to the egress link (`gateway.h`).
//
// Each program runs at the ingress (▸) of a link. A transit veth connects a
// segment's namespace with the host's, because a program can redirect into another namespace only
// across a veth pair. Programs in a segment's namespace read the segment from their tc class. A
// class has only 16 bits, so it holds a host-local number instead of the VNI.
//
// `scripts/ebpf` compiles this.

#include "encapsulation.h"
#include "gateway.h"

SECTION("classifier") int from_endpoint(struct __sk_buff *skb) {
  __u32 number = skb->tc_classid;
  struct settings *own = settings();
  struct ethhdr *eth = head(skb, ETH_HLEN);
  if (!own || own->used == NOTHING || !eth || skb->vlan_present) return BRIDGE_PATH;
  if (skb->protocol != BIG16(ETH_P_IP) && skb->protocol != BIG16(ETH_P_IPV6)) return BRIDGE_PATH;
  struct location *to = location(number, eth->h_dest);
  if (!to) return to_gateway(skb, own);
  if (to->port == skb->ifindex || !has_valid_source(eth)) return BRIDGE_PATH;
  if (skb->protocol == BIG16(ETH_P_IPV6) && is_discovery(skb, ETH_HLEN)) return BRIDGE_PATH;
  struct segment *segment = standing(number);
  if (!segment || !fits(skb, segment->mtu)) return BRIDGE_PATH;
  if (!to->port) return to_another_host(skb, own, to, segment);
  if (retype(skb, FOR_THIS_HOST)) return BRIDGE_PATH;
  count(WITHIN_HOST);
  return redirect_peer(to->port, 0);
}

// Sends an encapsulated packet, and stores its destination in `to`.
INLINE int by_uplink(struct __sk_buff *skb, struct address *to) {
  struct settings *own = settings();
  if (!own) return TC_ACT_SHOT;
  struct bpf_fib_lookup way = {.l4_protocol = IPPROTO_UDP, .ifindex = skb->ifindex};
  struct udphdr *udp;
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof *udp);
    if (!ip) return TC_ACT_SHOT;
    ip = (void *)ip + ETH_HLEN;
    udp = (void *)(ip + 1);
    way.family = FAMILY_IPV4;
    way.ipv4_src = ip->saddr;
    way.ipv4_dst = ip->daddr;
  } else {
    struct ipv6hdr *ip = head(skb, ETH_HLEN + sizeof *ip + sizeof *udp);
    if (!ip) return TC_ACT_SHOT;
    ip = (void *)ip + ETH_HLEN;
    udp = (void *)(ip + 1);
    way.family = FAMILY_IPV6;
    __builtin_memcpy(way.ipv6_src, &ip->saddr, sizeof way.ipv6_src);
    __builtin_memcpy(way.ipv6_dst, &ip->daddr, sizeof way.ipv6_dst);
  }
  way.sport = udp->source;
  way.dport = udp->dest;
  // Route and neighbour are looked up once per jiffy (at most 10 ms). That packet is sent through
  // the neighbour entry, so that the kernel sees the entry in use.
  struct hop now = {.tick = tick(), .source_port = way.sport};
  __builtin_memcpy(&now.to, way.ipv6_dst, sizeof now.to);
  *to = now.to;
  __u32 place = BIG16(way.sport) % HOPS;
  struct hop *hop = lookup(&hops, &place);
  if (!hop) return TC_ACT_SHOT;
  if (hop->tick == now.tick && hop->source_port == now.source_port && same(&hop->to, &now.to))
    return store(skb, 0, hop->macs, sizeof hop->macs, 0) ? TC_ACT_SHOT : send(own->uplink, 0);
  // Routing rules must see a packet that the host sends, not one that it forwards. Weft's own rules
  // are about other addresses, and are skipped.
  if (own->has_rules) way.ifindex = own->uplink;
  long found =
      route(skb, &way, sizeof way, own->has_rules ? BPF_FIB_LOOKUP_OUTPUT : BPF_FIB_LOOKUP_DIRECT);
  // The lookup fails if forwarding is off. Let the kernel route the packet itself.
  if (found == BPF_FIB_LKUP_RET_FWD_DISABLED) return send_by(own->uplink, 0, 0, 0);
  // FRAG_NEEDED still reports the link. Any other result means that there is no route.
  if (found != BPF_FIB_LKUP_RET_SUCCESS && found != BPF_FIB_LKUP_RET_NO_NEIGH &&
      found != BPF_FIB_LKUP_RET_FRAG_NEEDED)
    return TC_ACT_SHOT;
  // Older kernels report success with a zero MAC for an unresolved neighbour.
  int is_known = found == BPF_FIB_LKUP_RET_SUCCESS && sum_of(way.dmac, ETH_ALEN);
  if (is_known && way.ifindex == own->uplink) {
    __builtin_memcpy(now.macs[0], way.dmac, ETH_ALEN);
    __builtin_memcpy(now.macs[1], way.smac, ETH_ALEN);
    *hop = now;
  }
  struct bpf_redir_neigh next = {.nh_family = way.family};
  if (way.family == FAMILY_IPV6) {
    __builtin_memcpy(next.ipv6_nh, way.ipv6_dst, sizeof next.ipv6_nh);
  } else {
    next.ipv4_nh = way.ipv4_dst;
  }
  return send_by(way.ifindex, &next, sizeof next, 0);
}

SECTION("classifier") int to_host(struct __sk_buff *skb) {
  struct address to = {};
  int verdict = by_uplink(skb, &to);
  struct traffic *member = lookup(&members, &to);
  __u32 added = skb->protocol == BIG16(ETH_P_IP) ? ADDED_BY_IPV4 : ADDED_BY_IPV6;
  return member ? counted(&member->sent, skb->len - added, verdict) : verdict;
}

// Whether the rest of a GSO packet is one TCP packet. Removing the outer headers leaves the
// tunnel's GSO flags set. TCP ignores them, but UDP would be segmented as a tunnel and lost.
INLINE int is_merged_tcp(struct __sk_buff *skb, __u32 at, __u16 protocol) {
  if (protocol == BIG16(ETH_P_IP)) {
    struct iphdr ip;
    return !load(skb, at, &ip, sizeof ip) && ip.protocol == IPPROTO_TCP &&
           at + BIG16(ip.tot_len) == skb->len;
  }
  struct ipv6hdr ip;
  return !load(skb, at, &ip, sizeof ip) && ip.nexthdr == IPPROTO_TCP &&
         at + sizeof ip + BIG16(ip.payload_len) == skb->len;
}

// Removes the outer headers and redirects the packet to its segment's namespace.
INLINE int to_segment(struct __sk_buff *skb, struct settings *own, struct address *from,
                      struct tunnel *tunnel, __s32 added) {
  if (tunnel->udp.dest != own->port || tunnel->flags != HAS_VNI) return BRIDGE_PATH;
  __u32 inner_length = skb->len - ETH_HLEN - added;
  if (BIG16(tunnel->udp.len) != TUNNEL_BYTES + inner_length) return BRIDGE_PATH;
  if (tunnel->vni & RESERVED_AFTER_VNI || !has_valid_source(&tunnel->inner)) return BRIDGE_PATH;
  __u32 vni = BIG32(tunnel->vni) >> 8;
  struct ethhdr inner = tunnel->inner;
  __u32 *number = lookup(&numbers, &vni);
  if (!number) return BRIDGE_PATH;
  struct location *to = location(*number, inner.h_dest);
  struct traffic *member = lookup(&members, from);
  if (!member || (to ? !to->port : !is_host_mac(tunnel->inner.h_dest))) return BRIDGE_PATH;
  if (!to || is_host_mac(tunnel->inner.h_source)) {
    struct gateway *gateway = lookup(&gateways, number);
    if (!gateway) return BRIDGE_PATH;
    if (!to && !is_for_gateway(skb, ETH_HLEN + added, tunnel, gateway, own)) return BRIDGE_PATH;
    skb->cb[HOST_NOTE_WORD] = 0;
  }
  struct segment *segment = standing(*number);
  if (!segment || !segment->outer) return BRIDGE_PATH;
  if (skb->gso_size ? !is_merged_tcp(skb, ETH_HLEN + added, inner.h_proto)
                    : inner_length > segment->mtu)
    return BRIDGE_PATH;
  if (inner.h_proto == BIG16(ETH_P_IPV6) && is_discovery(skb, ETH_HLEN + added)) return BRIDGE_PATH;
  __u64 how = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET;
  if (inner.h_proto != skb->protocol) {
    if (inner.h_proto == BIG16(ETH_P_IP)) {
      how |= BECOMES_IPV4;
    } else if (inner.h_proto == BIG16(ETH_P_IPV6)) {
      how |= BECOMES_IPV6;
    } else {
      return BRIDGE_PATH;
    }
  }
  if (make_room(skb, -added, BPF_ADJ_ROOM_MAC, how)) return BRIDGE_PATH;
  // The outermost checksum that the network card verified has been removed.
  verified(skb, BPF_CSUM_LEVEL_DEC);
  int verdict = TC_ACT_SHOT;
  if (!store(skb, 0, &inner, sizeof inner, 0)) {
    count(FROM_HOST);
    verdict = redirect_peer(segment->outer, 0);
  }
  counted(&member->received, skb->len, verdict);
  struct traffic *traffic = lookup(&segment_traffic, &vni);
  return traffic ? counted(&traffic->received, skb->len, verdict) : verdict;
}

// Like `head`, but first pulls the data into the linear area if necessary.
INLINE void *gather(struct __sk_buff *skb, __u32 length) {
  void *data = head(skb, length);
  if (data || skb->len < length || pull(skb, length)) return data;
  return head(skb, length);
}

// Release 0.2.0 stops a killed agent's fast path by detaching the uplink's filter at its own
// priority, and then deletes the transit veths. It does not know the priority of `from_host`, which
// would drop packets until the deletion is complete. So `from_host` takes only packets that this
// program has marked, and this program has the old priority.
SECTION("classifier") int enable(struct __sk_buff *skb) {
  skb->cb[0] = ENABLED;
  return BRIDGE_PATH;
}

SECTION("classifier") int from_host(struct __sk_buff *skb) {
  if (skb->cb[0] != ENABLED) return BRIDGE_PATH;
  skb->cb[0] = 0;
  struct settings *own = settings();
  if (!own || own->used < ALL_BUT_TO_HOSTS || skb->vlan_present) return BRIDGE_PATH;
  if (skb->pkt_type != FOR_THIS_HOST) return BRIDGE_PATH;
  struct address from = {}, to = {};
  if (skb->protocol == BIG16(ETH_P_IP)) {
    struct iphdr *ip = gather(skb, ETH_HLEN + ADDED_BY_IPV4);
    if (!ip) return BRIDGE_PATH;
    ip = (void *)ip + ETH_HLEN;
    if (ip->protocol != IPPROTO_UDP || ip->ihl != 5 || ip->frag_off & FRAGMENTED) return BRIDGE_PATH;
    if (ip->version != 4 || folded(sum_of(ip, sizeof *ip)) != 0xffff) return BRIDGE_PATH;
    if (BIG16(ip->tot_len) != skb->len - ETH_HLEN) return BRIDGE_PATH;
    // The bridge path copies the ECN congestion mark to the inner packet.
    if ((ip->tos & 3) == CONGESTED) return BRIDGE_PATH;
    __builtin_memcpy(&from, &ip->saddr, sizeof ip->saddr);
    __builtin_memcpy(&to, &ip->daddr, sizeof ip->daddr);
    if (!same(&to, &own->own)) return BRIDGE_PATH;
    return to_segment(skb, own, &from, (void *)(ip + 1), ADDED_BY_IPV4);
  }
  if (skb->protocol == BIG16(ETH_P_IPV6)) {
    struct ipv6hdr *ip = gather(skb, ETH_HLEN + ADDED_BY_IPV6);
    if (!ip) return BRIDGE_PATH;
    ip = (void *)ip + ETH_HLEN;
    if (ip->nexthdr != IPPROTO_UDP || (ip->flow_lbl[0] >> 4 & 3) == CONGESTED) return BRIDGE_PATH;
    if (ip->version != 6 || BIG16(ip->payload_len) != skb->len - ETH_HLEN - sizeof *ip)
      return BRIDGE_PATH;
    __builtin_memcpy(&from, &ip->saddr, sizeof from);
    __builtin_memcpy(&to, &ip->daddr, sizeof to);
    if (!same(&to, &own->own)) return BRIDGE_PATH;
    return to_segment(skb, own, &from, (void *)(ip + 1), ADDED_BY_IPV6);
  }
  return BRIDGE_PATH;
}

SECTION("classifier") int to_endpoint(struct __sk_buff *skb) {
  struct ethhdr *eth = head(skb, ETH_HLEN);
  if (!eth) return TC_ACT_SHOT;
  // After a restart, only the VXLAN device has the return path's filter at first.
  if (is_host_mac(eth->h_source) && skb->cb[HOST_NOTE_WORD] != HOST_TRACKED)
    return to_tunnel_device(skb);
  struct location *to = location(skb->tc_classid, eth->h_dest);
  if (to) return to->port ? redirect_peer(to->port, 0) : TC_ACT_SHOT;
  // The return path has replaced this host's MAC address with the gateway's.
  struct settings *own = settings();
  int verdict = own ? to_gateway(skb, own) : BRIDGE_PATH;
  return verdict == BRIDGE_PATH ? to_tunnel_device(skb) : verdict;
}

// The route lookup helper requires a GPL-compatible licence.
char terms[] SECTION("license") = "GPL";
