// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Gives the probes of `weft trace` flow records of their own. This affects no verdict and omits no
// record: the agent decides which of these records are its probes (`probes.rs`).

#pragma once
#include "maps.h"

// The source ports and ICMP echo ids of the running traces. The next agent starts with a new map.
MAP(probe_ports, BPF_MAP_TYPE_HASH, __u16, __u8, 8192, BPF_F_NO_PREALLOC);

// `key->port` must be one of the flow's ports, so that the other one remains.
INLINE void tag_probe(struct record_key *key, const struct flow_key *flow) {
  key->probe_port = flow->ports[0] ^ flow->ports[1] ^ key->port;
  if (!lookup(&probe_ports, &key->probe_port)) key->probe_port = 0;
}
