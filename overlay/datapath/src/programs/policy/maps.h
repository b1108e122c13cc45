// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The maps of the policy filter. The next agent reuses them all, so a map's name must change if its
// layout does. Each key starts with the number of its network.

#pragma once
#include "../packet.h"
#include "../connection_table.h"

#define NETWORK_BITS 12

// The bits of a policy in audit mode are shifted by AUDIT_SHIFT.
enum rule_flags { ALLOW = 1, DENY = 2, NAMED = 16 };
enum isolation { INGRESS = 1, EGRESS = 2 };
#define AUDIT_SHIFT 2
// A policy with `interfaces: all` repeats its DENY and isolation bits, shifted by this many.
#define ENGINE_SHIFT 4

enum verdict { ALLOWED, WOULD_DENY, DENIED };

// A class of containers or addresses, and the container that it was found for.
struct party {
  __u64 class;
  struct mac owner;
  __u8 zone, isolation;
};

// The agent replaces this entry atomically.
struct network {
  struct party unknown;
  __u32 version;    // of the policies; selects the entries of the other maps
  __u32 generation; // changes with every update, so that all flows are judged again
  struct mac gateway;
  __u16 is_enforcing;
};

// The key of one of Docker's veths has these bits, and its hook's MESH_HOOK bit, above the number.
// ENGINE_LINK has the container's MAC address in the network, and ENGINE_PEER the interface's.
enum link_kind { ENGINE_LINK = 4, ENGINE_PEER = 8 };

struct link_key {
  __u32 network, index;
};

struct mac_key {
  __u32 network, version;
  struct mac mac;
  __u16 padding;
};

struct address_key {
  __u32 length; // in bits, including network and version
  __u32 network, version;
  struct address address;
};

// `from` and `to` are classes or zones.
struct pair_key {
  __u32 network, version;
  __u64 from, to;
};

struct pair {
  __u64 port_set;
  __u64 any_port;
};

struct port_key {
  __u32 length;
  __u32 network;
  __u64 set;
  __u16 protocol, port;
  __u32 padding;
};

// The ends are sorted, so both directions have one key. The id of an ICMP echo is the client's
// port.
struct flow_key {
  __u16 network, protocol;
  __u16 ports[2];
  struct address addresses[2];
};

// Everything besides the flow's key that a packet's verdict depends on. The epoch makes a flow
// update its timestamp regularly without reading the clock for each packet.
struct circumstances {
  struct mac to, from;
  __u32 port, generation, epoch;
} __attribute__((aligned(8)));

struct flow {
  struct circumstances passed[2]; // of the last judged packet from each end
  __u64 seen_ns;
  struct mac owners[2];
  __u8 client; // 0 or 1
  __u8 verdict;
  __u8 is_midstream; // the filter did not see it open, so `client` is a guess
  __u8 state; // enum connection_state
};

// Client first.
struct record_key {
  __u16 network;
  __u8 protocol, verdict;
  __u16 port, probe_port;
  struct address addresses[2];
  struct mac owners[2];
};

MAP(networks_v1, BPF_MAP_TYPE_HASH, __u32, struct network, 1 << NETWORK_BITS, BPF_F_NO_PREALLOC);
// The MAC address of the container at each bridge port.
MAP(links_v1, BPF_MAP_TYPE_HASH, struct link_key, struct mac, 65536, BPF_F_NO_PREALLOC);
MAP(macs_v1, BPF_MAP_TYPE_HASH, struct mac_key, struct party, 131072, BPF_F_NO_PREALLOC);
MAP(addresses_v1, BPF_MAP_TYPE_LPM_TRIE, struct address_key, struct party, 1048576,
    BPF_F_NO_PREALLOC);
MAP(pairs_v1, BPF_MAP_TYPE_HASH, struct pair_key, struct pair, 524288, BPF_F_NO_PREALLOC);
MAP(ports_v1, BPF_MAP_TYPE_LPM_TRIE, struct port_key, __u8, 1048576, BPF_F_NO_PREALLOC);
MAP(established_v1, BPF_MAP_TYPE_HASH, struct flow_key, struct flow, CONNECTIONS_MAX,
    BPF_F_NO_PREALLOC);
// TCP connections that are unconfirmed or closed, or for which `established_v1` has no room.
MAP(tcp_flows_v1, BPF_MAP_TYPE_LRU_HASH, struct flow_key, struct flow, 65536, 0);
MAP(other_flows_v1, BPF_MAP_TYPE_LRU_HASH, struct flow_key, struct flow, 32768, 0);
// The number of new flows since the agent last read the entry.
MAP(records_v1, BPF_MAP_TYPE_LRU_HASH, struct record_key, __u64, 16384, 0);
// By network: dropped packets, and flows that a policy in audit mode would deny.
struct denials {
  __u64 dropped, audited;
};
MAP(denials_v1, BPF_MAP_TYPE_ARRAY, __u32, struct denials, 1 << NETWORK_BITS, 0);
