// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The return path: a container's replies go back through the host that forwarded the request
// (ADR 41). Each host has a MAC address of its own, and the receiving host stores it with the flow.
//
//   host ─ egress link ▸ from_host ─ bridge ▸ to_tunnel ─ VXLAN ▸ from_tunnel ─ bridge ─ port
//   container ─ port ▸ from_port ─ the stored MAC address
//
// On the fast path, `from_host` stands in for `to_tunnel`, and `from_tunnel` runs on the transit.
// The class id of each filter is the number of its network. `scripts/ebpf` compiles this.

#include "../packet.h"
#include "../connection_table.h"
#include "../host_frames.h"

// Makes the network's namespace route a packet to the host, even if it is for another container.
#define TO_HOST_MARK 0x1000

// For how long after its last packet a TCP connection keeps its client port against other hosts.
#define ESTABLISHED_GUARD (300 * SECOND)
#define OPENING_GUARD (2 * SECOND)
// A server retransmits its SYN-ACK for about this long.
#define HANDSHAKE_TIMEOUT (65 * SECOND)
// Flows of protocols without connections. conntrack on the forwarding host expires them earlier.
#define IDLE_TIMEOUT (180 * SECOND)

enum network_flags { EXPOSED = 1, KUBERNETES = 2 };

struct network {
  __u32 egress; // ifindex of the egress link in the network's namespace
  __u32 flags;
  struct mac gateway, own;
};

struct host_key {
  __u16 network;
  struct mac mac;
};

struct prefix {
  __u32 length; // in bits, including the network
  __u32 network;
  struct address address;
};

enum address_flags { IN_POOL = 1, LOCAL = 2, BACKEND = 4, NODE = 8 };

struct address_info {
  __u16 flags;
  struct mac node;
};

// The next agent reuses the flow tables. If the layout changes, their names must change too.
struct flow_key {
  struct address container, peer;
  __u16 container_port, peer_port; // for a fragment: its id
  __u16 protocol, is_fragment;
};

// In addition to `enum connection_state`: the filter has seen the SYN.
#define OPENED 1
// The SYN reuses the ports of a closed connection, and the server has not accepted it yet. Until
// then, other segments may belong to the old connection, so only an RST changes the state.
#define REOPENING 32

struct flow {
  __u64 seen_ns;
  struct mac host;
  __u16 state;
};

enum counter { PORT_CONFLICTS, COUNTERS };

MAP(networks, BPF_MAP_TYPE_HASH, __u32, struct network, 4096, BPF_F_NO_PREALLOC);
MAP(hosts, BPF_MAP_TYPE_HASH, struct host_key, __u8, 65536, BPF_F_NO_PREALLOC);
MAP(addresses, BPF_MAP_TYPE_LPM_TRIE, struct prefix, struct address_info, 131072,
    BPF_F_NO_PREALLOC);
MAP(established_v1, BPF_MAP_TYPE_HASH, struct flow_key, struct flow, CONNECTIONS_MAX,
    BPF_F_NO_PREALLOC);
// TCP connections that are unconfirmed or closed, or for which `established_v1` has no room.
MAP(connections_v1, BPF_MAP_TYPE_LRU_HASH, struct flow_key, struct flow, 65536, 0);
// Flows of other protocols, and fragments.
MAP(transient_v1, BPF_MAP_TYPE_LRU_HASH, struct flow_key, struct flow, 32768, 0);
MAP(counters, BPF_MAP_TYPE_ARRAY, __u32, __u64, COUNTERS, 0);

enum direction { INBOUND, OUTBOUND };

INLINE void count(__u32 which) {
  __u64 *counter = lookup(&counters, &which);
  if (counter) __sync_fetch_and_add(counter, 1);
}

INLINE struct network *network_of(struct __sk_buff *skb) {
  __u32 number = skb->tc_classid;
  return lookup(&networks, &number);
}

INLINE struct address_info *info_of(struct __sk_buff *skb, const struct address *address) {
  struct prefix prefix = {.length = 160, .network = skb->tc_classid, .address = *address};
  return lookup(&addresses, &prefix);
}

INLINE int flags_of(struct __sk_buff *skb, const struct address *address) {
  struct address_info *info = info_of(skb, address);
  return info ? info->flags : 0;
}

// An echo request counts only as inbound, and an echo reply only as outbound. Its id is the peer's
// port. A packet that an ICMP error quotes may end after eight bytes of its transport header.
INLINE enum packet_kind parse(struct __sk_buff *skb, __u32 at, enum direction direction,
                              struct packet *packet) {
  int is_ipv4 = skb->protocol == BIG16(ETH_P_IP);
  if (!is_ipv4 && skb->protocol != BIG16(ETH_P_IPV6)) return IGNORED;
  enum packet_kind kind = is_ipv4 ? parse_ipv4(skb, at, packet) : parse_ipv6(skb, at, packet);
  if (kind == IGNORED || kind == LATER_FRAGMENT) return kind;
  __u16 header[4];
  if (load(skb, packet->transport_at, header, sizeof header)) return IGNORED;
  __u8 protocol = packet->protocol;
  if (protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == IPPROTO_SCTP) {
    packet->from_port = header[0];
    packet->to_port = header[1];
    if (protocol == IPPROTO_TCP) load(skb, packet->transport_at + 13, &packet->tcp_flags, 1);
  } else if (protocol == (is_ipv4 ? IPPROTO_ICMP : IPPROTO_ICMPV6)) {
    __u8 type = *(__u8 *)header;
    if (is_ipv4 ? type == 3 || type == 11 || type == 12 : type < 128) return ICMP_ERROR;
    if (direction == INBOUND && type == (is_ipv4 ? 8 : 128)) {
      packet->from_port = header[2];
    } else if (direction == OUTBOUND && type == (is_ipv4 ? 0 : 129)) {
      packet->to_port = header[2];
    } else {
      return IGNORED;
    }
  }
  return kind;
}

INLINE void key_of(const struct packet *packet, enum direction direction, struct flow_key *key) {
  int is_inbound = direction == INBOUND;
  key->container = is_inbound ? packet->to : packet->from;
  key->peer = is_inbound ? packet->from : packet->to;
  key->container_port = is_inbound ? packet->to_port : packet->from_port;
  key->peer_port = is_inbound ? packet->from_port : packet->to_port;
  key->protocol = packet->protocol;
}

INLINE void fragment_key_of(const struct packet *packet, struct flow_key *key) {
  key->container_port = packet->fragment_id;
  key->peer_port = packet->fragment_id >> 16;
  key->protocol = 0;
  key->is_fragment = 1;
}

INLINE void *lru_table(const struct flow_key *key) {
  return key->protocol == IPPROTO_TCP ? (void *)&connections_v1 : (void *)&transient_v1;
}

INLINE struct flow *find(struct flow_key *key, int *is_established) {
  struct flow *flow = key->protocol == IPPROTO_TCP ? lookup(&established_v1, key) : 0;
  *is_established = flow != 0;
  return flow ? flow : lookup(lru_table(key), key);
}

INLINE void advance(struct flow_key *key, struct flow *flow, int is_established, __u32 bits) {
  if (bits & ~flow->state) flow->state |= bits;
  place(&established_v1, &connections_v1, key, flow, flow->state, is_established, &key->container);
}

// To the container, one client port through two hosts is one connection. The second SYN is dropped,
// because it would end the first connection.
INLINE int conflicts_with(const struct flow *other, const struct flow *fresh) {
  __u64 guard = other->state & SENT_ACK << INBOUND ? ESTABLISHED_GUARD : OPENING_GUARD;
  return !is_closed(other->state) && !same_mac(&other->host, &fresh->host) &&
         other->seen_ns + guard > fresh->seen_ns;
}

// Stores the host that an inbound packet came through. Later packets do so too, which restores an
// evicted flow and follows a client that a load balancer moves to another host.
INLINE int track(struct packet *packet, const struct mac *host) {
  struct flow_key key = {};
  key_of(packet, INBOUND, &key);
  struct flow fresh = {now_ns(), *host, state_bits(packet->tcp_flags, INBOUND)};
  int is_established;
  struct flow *flow = find(&key, &is_established);
  if ((packet->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN) {
    if (flow && conflicts_with(flow, &fresh)) {
      count(PORT_CONFLICTS);
      return TC_ACT_SHOT;
    }
    fresh.state = OPENED;
    if (flow && (is_closed(flow->state) || flow->state & REOPENING)) fresh.state |= REOPENING;
  } else if (flow) {
    if (flow->state & REOPENING) {
      // A late segment must not divert the handshake. If the handshake has stalled, the old
      // connection may still be open, because its end can have ignored the RST.
      if (flow->seen_ns + OPENING_GUARD < fresh.seen_ns) flow->host = fresh.host;
      if (!(packet->tcp_flags & TCP_RST) || !same_mac(&flow->host, &fresh.host)) return CONTINUE;
    }
    flow->seen_ns = fresh.seen_ns;
    flow->host = fresh.host;
    advance(&key, flow, is_established, fresh.state);
    return CONTINUE;
  }
  update(lru_table(&key), &key, &fresh, BPF_ANY);
  if (is_established) release(&established_v1, &key, &key.container);
  return CONTINUE;
}

// Finds the host that an outbound packet has to return through. Returns 0 if there is none.
INLINE int return_host(struct flow_key *key, __u8 tcp_flags, struct mac *host) {
  int is_tcp = key->protocol == IPPROTO_TCP, is_established;
  struct flow *flow = find(key, &is_established);
  if (!flow) return 0;
  __u64 now = now_ns();
  if (!is_tcp && flow->seen_ns + IDLE_TIMEOUT < now) return 0;
  // A handshake that no host forwarded reuses the ports of an earlier connection.
  if (tcp_flags & TCP_SYN && (!(tcp_flags & TCP_ACK) || is_closed(flow->state) ||
                              flow->seen_ns + HANDSHAKE_TIMEOUT < now)) {
    delete(&connections_v1, key);
    release(&established_v1, key, &key->container);
    return 0;
  }
  if (tcp_flags & TCP_SYN) flow->state &= ~REOPENING;
  *host = flow->host;
  if (flow->state & REOPENING && !(tcp_flags & TCP_RST)) return 1;
  flow->seen_ns = now;
  advance(key, flow, is_established, state_bits(tcp_flags, OUTBOUND));
  return 1;
}

// A frame for this host goes to the gateway, so the rules that guard egress apply to it.
INLINE int send_to(struct __sk_buff *skb, struct network *network, struct mac *host) {
  if (same_mac(host, &network->own)) {
    *host = network->gateway;
    if (network->flags & KUBERNETES) skb->mark = TO_HOST_MARK;
  }
  return store(skb, 0, host, sizeof *host, 0) ? TC_ACT_SHOT : CONTINUE;
}

SECTION("classifier") int from_host(struct __sk_buff *skb) {
  struct network *network = network_of(skb);
  struct packet packet = {};
  enum packet_kind kind = parse(skb, ETH_HLEN, INBOUND, &packet);
  if (!network || (kind != COMPLETE && kind != FIRST_FRAGMENT)) return CONTINUE;
  int flags = flags_of(skb, &packet.to);
  if (network->flags & EXPOSED || flags & BACKEND) {
    skb->cb[HOST_NOTE_WORD] = HOST_FORWARDS;
    skb->cb[HOST_MAC_WORD] = network->own.words[1] | (__u32)network->own.words[2] << 16;
  }
  if (!(flags & LOCAL)) return CONTINUE;
  // A backend may have seen the same client through another host. A client in the pool would get
  // its reply directly, without the host's reverse NAT.
  if (!(flags & BACKEND) && !(flags_of(skb, &packet.from) & IN_POOL)) return CONTINUE;
  return track(&packet, &network->own);
}

SECTION("classifier") int to_tunnel(struct __sk_buff *skb) {
  struct network *network = network_of(skb);
  if (!network || skb->ingress_ifindex != network->egress) return CONTINUE;
  if (!(network->flags & EXPOSED)) {
    struct packet packet = {};
    parse(skb, ETH_HLEN, INBOUND, &packet);
    if (!(flags_of(skb, &packet.to) & BACKEND)) return CONTINUE;
  }
  return store(skb, ETH_ALEN, &network->own, ETH_ALEN, 0) ? TC_ACT_SHOT : CONTINUE;
}

SECTION("classifier") int from_tunnel(struct __sk_buff *skb) {
  const struct frame *start = (void *)(long)skb->data;
  if ((void *)(start + 1) > (void *)(long)skb->data_end) return CONTINUE;
  struct frame frame = *start;
  if (frame.to.words[0] != HOST_MAC_PREFIX && frame.from.words[0] != HOST_MAC_PREFIX)
    return CONTINUE;
  struct network *network = network_of(skb);
  if (!network) return CONTINUE;
  skb->cb[HOST_NOTE_WORD] = HOST_TRACKED;
  if (same_mac(&frame.to, &network->own)) return send_to(skb, network, &frame.to);
  struct host_key sender = {.network = skb->tc_classid, .mac = frame.from};
  if (!lookup(&hosts, &sender)) return CONTINUE;
  struct packet packet = {};
  enum packet_kind kind = parse(skb, ETH_HLEN, INBOUND, &packet);
  return kind == COMPLETE || kind == FIRST_FRAGMENT ? track(&packet, &frame.from) : CONTINUE;
}

SECTION("classifier") int from_port(struct __sk_buff *skb) {
  struct network *network = network_of(skb);
  struct frame frame;
  if (!network || load(skb, 0, &frame, sizeof frame)) return CONTINUE;
  // The port filter protects the MAC addresses of the other hosts.
  if (same_mac(&frame.from, &network->own)) return TC_ACT_SHOT;
  int is_routed = same_mac(&frame.to, &network->gateway);
  if (!is_routed && !(network->flags & KUBERNETES)) return CONTINUE;
  struct packet packet = {};
  enum packet_kind kind = parse(skb, ETH_HLEN, OUTBOUND, &packet);
  struct flow_key key = {};
  if (kind == ICMP_ERROR) {
    struct packet quoted = {};
    parse(skb, packet.transport_at + 8, INBOUND, &quoted);
    key_of(&quoted, INBOUND, &key);
  } else {
    key_of(&packet, OUTBOUND, &key);
    if (kind == LATER_FRAGMENT) fragment_key_of(&packet, &key);
  }
  struct flow flow = {};
  if (kind != IGNORED && return_host(&key, packet.tcp_flags, &flow.host)) {
    if (kind == FIRST_FRAGMENT) {
      fragment_key_of(&packet, &key);
      flow.seen_ns = now_ns();
      update(&transient_v1, &key, &flow, BPF_ANY);
    }
    return send_to(skb, network, &flow.host);
  }
  if (kind == FIRST_FRAGMENT) {
    // An earlier datagram with this id may have returned through a host.
    fragment_key_of(&packet, &key);
    delete(&transient_v1, &key);
  }
  if (!is_routed || !(network->flags & KUBERNETES)) return CONTINUE;
  // Pods reach other nodes through the overlay, so their addresses are not masqueraded.
  struct address_info *info = info_of(skb, &packet.to);
  if (!info || !(info->flags & NODE)) return CONTINUE;
  flow.host = info->node;
  return send_to(skb, network, &flow.host);
}

char terms[] SECTION("license") = "GPL";
