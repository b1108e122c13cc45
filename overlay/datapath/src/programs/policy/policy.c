// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// The policy filter: judges each packet where it enters a network's namespace (ADR 43). The hosts
// of both ends judge the whole connection, so either one suffices to deny it.
//
//   container ─ port ▸ BEFORE_BALANCER ▸ load balancer ▸ AFTER_BALANCER ─ bridge or fast path
//   other host ─ VXLAN device or transit veth ▸ TUNNEL ▸ load balancer ─ port
//   own host ─ egress link ▸ GATEWAY ─ bridge
//   container ─ Docker's veth ▸ ENGINE_HOOK, in both directions ─ Docker's bridge (ADR 53)
//
// Flows are stored with a backend's address, not with its virtual IP. So a port needs two hooks:
// replies have that address before the load balancer, and requests after it.
//
// The class id of each filter holds the hook and the number of the network. `scripts/ebpf` compiles
// this.

#include "parse.h"
#include "probes.h"
#include "rules.h"

static __u64 (*const jiffies)(void) = (void *)BPF_FUNC_jiffies64;

enum hook { BEFORE_BALANCER, AFTER_BALANCER, TUNNEL, GATEWAY };
// The hooks on Docker's veths combine these bits.
enum engine_hook { TO_CONTAINER = 1, MESH_HOOK = 2, ENGINE_HOOK = ENGINE_SHIFT };
// The first two bytes of the MAC address that stands for the clients of Swarm's routing mesh.
#define MESH_MAC_PREFIX BIG16(0x0f77)

// A flow of a protocol without connections accepts replies for this long after its last packet.
#define IDLE_TIMEOUT (180 * SECOND)
// Clients usually have a port from this one upwards.
#define EPHEMERAL_MIN 32768
#define VERDICT_BITS 3
// Combined with a verdict if nothing shows which end is the client.
#define AMBIGUOUS 8
// A flow of datagrams is recorded again whenever these bits of the clock change: every 69 s.
#define RECORD_PERIOD_BITS 36

// Results in addition to the verdicts. A SETTLED packet passes, and changes no connection's state.
enum { UNDECIDED = 4, OUTDATED, SETTLED, NO_NETWORK };

struct context {
  struct view view;
  struct circumstances now;
  struct case_file file;
  __u32 hook, role;
  __u32 is_flooded; // Docker's bridge has copied the frame to all its ports
};

INLINE void *lru_table(const struct flow_key *key) {
  return key->protocol == IPPROTO_TCP ? (void *)&tcp_flows_v1 : (void *)&other_flows_v1;
}

INLINE struct flow *find(const struct flow_key *key, int *is_established) {
  struct flow *flow = key->protocol == IPPROTO_TCP ? lookup(&established_v1, key) : 0;
  *is_established = flow != 0;
  return flow ? flow : lookup(lru_table(key), key);
}

// A connection counts towards its client, or towards its server if the client is not a container.
INLINE const struct address *user_of(const struct flow_key *key, const struct flow *flow) {
  const struct mac none = {};
  if (flow->client) return &key->addresses[same_mac(&flow->owners[1], &none) ? 0 : 1];
  return &key->addresses[same_mac(&flow->owners[0], &none) ? 1 : 0];
}

// Counts a flow for `weft flows`. The sender's host has already counted what passes a tunnel.
// A flow in the wrong direction would be learned as a wrong rule, so ambiguous ones are left out.
FUNCTION void record(const struct context *c, __u32 client, __u32 result, __u64 flows) {
  __u32 verdict = result & VERDICT_BITS;
  if ((c->hook == TUNNEL || result & AMBIGUOUS) && verdict != DENIED) return;
  const struct flow_key *flow = &c->view.key;
  struct record_key key = {.network = flow->network, .protocol = flow->protocol, .verdict = verdict};
  if (client) {
    key.addresses[0] = flow->addresses[1], key.addresses[1] = flow->addresses[0];
    key.owners[0] = c->file.parties[1].owner, key.owners[1] = c->file.parties[0].owner;
    key.port = flow->ports[0];
  } else {
    key.addresses[0] = flow->addresses[0], key.addresses[1] = flow->addresses[1];
    key.owners[0] = c->file.parties[0].owner, key.owners[1] = c->file.parties[1].owner;
    key.port = flow->ports[1];
  }
  tag_probe(&key, flow);
  if (flow->protocol == IPPROTO_ICMP) key.port = 0;
  __u64 *count = lookup(&records_v1, &key);
  if (count) {
    __sync_fetch_and_add(count, flows);
  } else {
    update(&records_v1, &key, &flows, BPF_NOEXIST);
  }
  struct denials *denials = verdict == WOULD_DENY ? lookup(&denials_v1, &c->file.number) : 0;
  if (denials) __sync_fetch_and_add(&denials->audited, flows);
}

// Judges a connection that is older than the policy, or was evicted from the flow table. Its server
// is the end with a well-known port. If the ports do not show that, the connection passes only if
// an allow rule names one of them, or if either end may have opened it. Otherwise a revoked
// connection would revive wherever its server may connect to its client.
FUNCTION __u32 judge_midstream(const struct context *c, __u32 *client) {
  const struct flow_key *key = &c->view.key;
  __u32 first = BIG16(key->ports[0]), second = BIG16(key->ports[1]);
  *client = key->protocol == IPPROTO_ICMP ? !c->view.sender : first < second;
  int is_clear = key->protocol == IPPROTO_ICMP || (first ^ second) & EPHEMERAL_MIN;
  __u32 likely = judge(&c->file, key, *client);
  if (likely & NAMED || key->protocol == IPPROTO_ICMP) return likely & VERDICT_BITS;
  __u32 opposite = judge(&c->file, key, !*client);
  if (opposite & NAMED || (!is_clear && opposite > likely)) {
    *client = !*client;
    return opposite & NAMED ? opposite & VERDICT_BITS : opposite | AMBIGUOUS;
  }
  return is_clear ? likely : likely | AMBIGUOUS;
}

// A lookup may have missed an entry if the agent changed the tables meanwhile.
INLINE int is_outdated(const struct context *c) {
  const struct network *network = lookup(&networks_v1, &c->file.number);
  return !network || network->generation != c->now.generation;
}

INLINE int identify_ends(struct context *c) {
  const struct mac *from = c->hook == GATEWAY ? 0 : &c->now.from, *to = from ? &c->now.to : 0;
  const struct address *addresses = c->view.key.addresses;
  __u32 sender = c->view.sender;
  return identify(&c->file, sender ? to : from, &addresses[0], &c->file.parties[0]) &&
         identify(&c->file, sender ? from : to, &addresses[1], &c->file.parties[1]);
}

FUNCTION void add_flow(const struct context *c, __u32 client, __u32 verdict) {
  struct flow flow = {.seen_ns = now_ns(), .client = client, .verdict = verdict};
  flow.is_midstream = c->role == MIDSTREAM;
  flow.owners[0] = c->file.parties[0].owner, flow.owners[1] = c->file.parties[1].owner;
  if (c->view.sender) {
    flow.passed[1] = c->now;
  } else {
    flow.passed[0] = c->now;
  }
  update(lru_table(&c->view.key), &c->view.key, &flow, BPF_ANY);
  // An earlier connection with this key becomes unconfirmed, so `track_connection` releases it.
  update(&established_v1, &c->view.key, &flow, BPF_EXIST);
}

INLINE int may_continue(const struct context *c) {
  return c->role == MIDSTREAM || c->role == DATAGRAM;
}

// Copies the flow that a packet continues. With a pointer into one of three tables instead, older
// verifiers would check the rules three times.
FUNCTION int copy_flow(const struct context *c, struct flow *copy) {
  int is_established;
  const struct flow *flow = may_continue(c) ? find(&c->view.key, &is_established) : 0;
  if (!flow) return 0;
  *copy = *flow;
  // A flow's key alone proves nothing: a container can send any key to any MAC address.
  return same_mac(&copy->owners[0], &c->file.parties[0].owner) &&
         same_mac(&copy->owners[1], &c->file.parties[1].owner);
}

FUNCTION void renew_flow(const struct context *c, __u32 verdict, __u64 now) {
  int is_established;
  struct flow *flow = find(&c->view.key, &is_established);
  if (!flow) return;
  flow->verdict = verdict;
  if (verdict == DENIED) return;
  flow->seen_ns = now;
  *(c->view.sender ? &flow->passed[1] : &flow->passed[0]) = c->now;
}

// Judges a packet by the rules.
FUNCTION __u32 decide(struct context *c) {
  const struct flow_key *key = &c->view.key;
  __u32 client = c->view.sender, result, verdict;
  if (!identify_ends(c)) return OUTDATED;
  struct flow flow;
  if (copy_flow(c, &flow)) {
    __u64 now = now_ns();
    if (key->protocol == IPPROTO_TCP || now < flow.seen_ns + IDLE_TIMEOUT) {
      __u32 opener = flow.client;
      result = flow.is_midstream ? judge_midstream(c, &opener)
                                 : judge(&c->file, key, opener) & VERDICT_BITS;
      if (is_outdated(c)) return OUTDATED;
      verdict = result & VERDICT_BITS;
      int is_due = c->role == DATAGRAM && (now ^ flow.seen_ns) >> RECORD_PERIOD_BITS;
      if (verdict != flow.verdict || is_due) record(c, opener, result, verdict != flow.verdict);
      renew_flow(c, verdict, now);
      if (verdict != DENIED) return verdict;
      // A datagram may still open a flow of its own.
      if (c->role != DATAGRAM) return DENIED;
    }
  }
  if (c->hook == BEFORE_BALANCER) return UNDECIDED;
  result = c->role == MIDSTREAM ? judge_midstream(c, &client)
                                : judge(&c->file, key, client) & VERDICT_BITS;
  if (is_outdated(c)) return OUTDATED;
  verdict = result & VERDICT_BITS;
  if (c->is_flooded) return verdict;
  record(c, client, result, 1);
  if (verdict != DENIED && c->role != ERROR) add_flow(c, client, verdict);
  return verdict;
}

// Whether an ICMP error goes to the sender of a packet of an allowed flow.
FUNCTION int is_related(struct __sk_buff *skb, const struct context *c) {
  struct view quoted = {.key.network = c->file.number};
  enum role role = parse(skb, c->view.quoted_at, &quoted);
  if (role == MALFORMED || role == EXEMPT || role == ERROR) return 0;
  int is_established;
  const struct flow *flow = find(&quoted.key, &is_established);
  const struct address *sender = &quoted.key.addresses[0], *receiver = &c->view.key.addresses[1];
  if (quoted.sender) sender = &quoted.key.addresses[1];
  if (c->view.sender) receiver = &c->view.key.addresses[0];
  if (!flow || flow->verdict == DENIED || !same_address(sender, receiver)) return 0;
  struct party party;
  return identify(&c->file, c->hook == GATEWAY ? 0 : &c->now.to, receiver, &party) &&
         same_mac(&party.owner, quoted.sender ? &flow->owners[1] : &flow->owners[0]);
}

// Whether a frame from a container has a source MAC address that is not the container's.
FUNCTION int is_forged(const struct context *c) {
  if (!c->now.port || !c->file.network->is_enforcing) return 0;
  struct link_key link = {c->file.number, c->now.port};
  const struct mac *own = lookup(&links_v1, &link);
  return !own || !same_mac(own, &c->now.from);
}

INLINE int has_passed(const struct context *c, const struct flow *flow) {
  if (!flow) return 0;
  const __u64 *a = (const __u64 *)(c->view.sender ? &flow->passed[1] : &flow->passed[0]);
  const __u64 *b = (const __u64 *)&c->now;
  return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]));
}

// Updates a connection's state with a segment that is allowed. This parses the packet again, so
// that the verifier of Linux 5.10 need not check it for every path through `judge_packet`.
FUNCTION void track_connection(struct __sk_buff *skb) {
  struct view view = {.key.network = skb->tc_classid & ((1 << NETWORK_BITS) - 1)};
  parse(skb, ETH_HLEN, &view);
  int is_established;
  struct flow *flow = find(&view.key, &is_established);
  if (!flow) return;
  __u32 bits = state_bits(view.tcp_flags, view.sender);
  if (bits & ~flow->state) flow->state |= bits;
  place(&established_v1, &tcp_flows_v1, &view.key, flow, flow->state, is_established,
        user_of(&view.key, flow));
}

// Gives a frame on one of Docker's veths the MAC addresses that it would have in the network.
// Returns 0 if the veth needs no filter any more.
FUNCTION int translate_macs(struct __sk_buff *skb, struct context *c) {
  __u32 number = c->file.number | (c->hook & MESH_HOOK) << NETWORK_BITS;
  struct link_key link = {number | ENGINE_LINK << NETWORK_BITS, skb->ifindex};
  const struct mac *own = lookup(&links_v1, &link);
  if (!own) return 0;
  struct mac other = {{MESH_MAC_PREFIX}};
  if (!(c->hook & MESH_HOOK)) other = c->file.network->gateway;
  if (!(c->hook & TO_CONTAINER)) {
    c->now.from = *own, c->now.to = other;
    return 1;
  }
  link.network = number | ENGINE_PEER << NETWORK_BITS;
  const struct mac *peer = lookup(&links_v1, &link), *to = &c->now.to;
  if (peer)
    c->is_flooded = (peer->words[0] ^ to->words[0]) | (peer->words[1] ^ to->words[1]) |
                    (peer->words[2] ^ to->words[2]);
  c->now.from = other, c->now.to = *own;
  return 1;
}

// Reads a packet into a zeroed context. Returns UNDECIDED unless the packet needs no verdict.
INLINE __u32 read_context(struct __sk_buff *skb, struct context *c) {
  __u32 class = (__u16)skb->tc_classid;
  c->hook = class >> NETWORK_BITS;
  c->view.key.network = c->file.number = class & ((1 << NETWORK_BITS) - 1);
  c->file.shift = c->hook & ENGINE_HOOK;
  // After a rollback, release 0.3.0 removes this entry but not the filters on Docker's veths.
  if (!(c->file.network = lookup(&networks_v1, &c->file.number)))
    return c->file.shift ? SETTLED : NO_NETWORK;
  c->role = load(skb, 0, &c->now, 2 * ETH_ALEN) ? MALFORMED : parse(skb, ETH_HLEN, &c->view);
  if (c->file.shift && !translate_macs(skb, c)) return SETTLED;
  if (c->role == EXEMPT) return SETTLED;
  if (c->role == MALFORMED) return c->file.network->is_enforcing ? DENIED : SETTLED;
  c->now.port = c->hook <= AFTER_BALANCER ? skb->ifindex : 0;
  c->now.generation = c->file.network->generation;
  // 0.25 to 2.56 s, depending on the kernel's tick rate. Docker's veths have their own epochs.
  c->now.epoch = (jiffies() >> 8) ^ c->file.shift << 29;
  return UNDECIDED;
}

// Reuses the verdict of a packet's flow. Returns OUTDATED if the rules must decide.
FUNCTION __u32 reuse_verdict(struct __sk_buff *skb) {
  struct context c = {};
  __u32 result = read_context(skb, &c);
  if (result != UNDECIDED) return result;
  if (c.role == ERROR && !is_forged(&c) && is_related(skb, &c)) return SETTLED;
  int is_established = 0;
  struct flow *flow = may_continue(&c) ? find(&c.view.key, &is_established) : 0;
  if (!has_passed(&c, flow)) return flow || c.hook != BEFORE_BALANCER ? OUTDATED : UNDECIDED;
  if (is_established && !(c.view.tcp_flags & (TCP_FIN | TCP_RST))) return SETTLED;
  return c.view.key.protocol == IPPROTO_TCP ? ALLOWED : SETTLED;
}

// Changes nothing, but hides a context's numbers from the verifier. Older verifiers would check the
// rules again for each combination of fields that the parser can leave at zero.
FUNCTION void hide_values(struct __sk_buff *skb, struct context *c) {
  const volatile __u64 *unknown = &skb->tstamp;
  __u64 zero = *unknown;
  zero ^= *unknown;
  __u64 __attribute__((may_alias)) *words = (void *)c;
#pragma unroll
  for (__u32 at = 0; at < sizeof *c / 8; at++)
    if (at * 8 != __builtin_offsetof(struct context, file.network)) words[at] ^= zero;
}

// The verifier checks a global function once, and not for each path that leads to it. That keeps
// the program within the limit of Linux 5.10 and 6.1, at the cost of reading the packet again.
__attribute__((noinline)) int judge_packet(struct __sk_buff *skb) {
  struct context c = {};
  __u32 result = read_context(skb, &c);
  if (result != UNDECIDED) return result;
  hide_values(skb, &c);
  result = is_forged(&c) ? DENIED : decide(&c);
  return result < DENIED && c.view.key.protocol != IPPROTO_TCP ? SETTLED : result;
}

SECTION("classifier") int policy(struct __sk_buff *skb) {
  __u32 class = (__u16)skb->tc_classid, hook = class >> NETWORK_BITS;
  if (hook == AFTER_BALANCER && skb->cb[POLICY_MARK_WORD] == POLICY_PASSED) return CONTINUE;
  skb->cb[POLICY_MARK_WORD] = POLICY_PASSED;
  if (skb->protocol == BIG16(ETH_P_ARP)) return CONTINUE;
  __u32 result = reuse_verdict(skb);
  if (result == SETTLED) return CONTINUE;
  // The agent can replace the tables during the first attempt.
  if (result == OUTDATED) result = judge_packet(skb);
  if (result == OUTDATED) result = judge_packet(skb);
  if (result == NO_NETWORK) return TC_ACT_SHOT;
  if (result < DENIED) track_connection(skb);
  if (result == UNDECIDED) skb->cb[POLICY_MARK_WORD] = 0;
  if (result != DENIED && result != OUTDATED) return CONTINUE;
  __u32 number = class & ((1 << NETWORK_BITS) - 1);
  struct denials *denials = lookup(&denials_v1, &number);
  if (denials) __sync_fetch_and_add(&denials->dropped, 1);
  return TC_ACT_SHOT;
}

char terms[] SECTION("license") = "GPL";
