// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Looks up classes and verdicts in the tables that the crate `weft-policy` compiles.

#pragma once
#include "maps.h"

// The first two bytes of the MAC address from which a host sends into networks (ADR 41).
#define HOST_MAC_PREFIX BIG16(0x0e77)

// The inputs of a verdict.
struct case_file {
  struct party parties[2]; // in the order of the flow's key
  const struct network *network;
  __u32 number;
  __u32 shift; // ENGINE_SHIFT on Docker's interfaces, and otherwise 0
};

// Finds the party behind one end of a frame. That is the container with this MAC address, whatever
// the IP address is. Only the frames of gateways and hosts are judged by their IP address, and all
// frames if `mac` is null. Returns 0 if the agent has just replaced the tables.
FUNCTION int identify(const struct case_file *file, const struct mac *mac,
                      const struct address *address, struct party *party) {
  const struct network *network = file->network;
  const struct party *found;
  if (mac && !same_mac(mac, &network->gateway)) {
    struct mac_key key = {file->number, network->version, *mac, 0};
    found = lookup(&macs_v1, &key);
    if (found || mac->words[0] != HOST_MAC_PREFIX) {
      *party = found ? *found : network->unknown;
      party->owner = *mac;
      return 1;
    }
  }
  struct address_key key = {192, file->number, network->version, *address};
  found = lookup(&addresses_v1, &key);
  if (found) *party = *found;
  return found != 0;
}

INLINE int is_denied(__u32 flags, __u32 client_isolation, __u32 server_isolation) {
  __u32 is_isolated = (client_isolation & EGRESS) | (server_isolation & INGRESS);
  return flags & DENY || (is_isolated && !(flags & ALLOW));
}

FUNCTION __u32 flags_of(const struct pair_key *ends, __u32 protocol, __u32 port) {
  const struct pair *pair = lookup(&pairs_v1, ends);
  if (!pair) return 0;
  struct port_key key = {128, ends->network, pair->port_set, protocol, port, 0};
  const __u8 *flags = pair->port_set ? lookup(&ports_v1, &key) : 0;
  return pair->any_port | (flags ? *flags : 0);
}

// Returns the verdict for a flow that the end `client` has opened, possibly combined with NAMED.
FUNCTION __u32 judge(const struct case_file *file, const struct flow_key *key, __u32 client) {
  const struct party *from = client ? &file->parties[1] : &file->parties[0];
  const struct party *to = client ? &file->parties[0] : &file->parties[1];
  __u32 port = key->protocol == IPPROTO_ICMP ? 0 : client ? key->ports[0] : key->ports[1];
  struct pair_key ends = {file->number, file->network->version, from->class, to->class};
  __u32 flags = flags_of(&ends, key->protocol, port);
  ends.to = to->zone;
  flags |= flags_of(&ends, key->protocol, port);
  ends.from = from->zone;
  flags |= flags_of(&ends, key->protocol, port);
  ends.to = to->class;
  flags |= flags_of(&ends, key->protocol, port);
  const __u32 denials = DENY | DENY << AUDIT_SHIFT;
  flags = (flags & ~denials) | (flags >> file->shift & denials);
  __u32 of_client = from->isolation >> file->shift, of_server = to->isolation >> file->shift;
  if (is_denied(flags, of_client, of_server)) return DENIED;
#define WITH_AUDIT(bits) ((bits) | (bits) >> AUDIT_SHIFT)
  if (is_denied(WITH_AUDIT(flags), WITH_AUDIT(of_client), WITH_AUDIT(of_server))) return WOULD_DENY;
  return ALLOWED | (flags & NAMED);
}
