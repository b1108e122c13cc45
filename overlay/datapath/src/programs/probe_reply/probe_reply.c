// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Answers tunnel probes at the ingress of the probe device, also while the agent is stopped
// (ADR 79). The device has FDB entries only for members, so it drops all other replies.
// `scripts/ebpf` compiles this.

#include "../packet.h"

static __u32 (*const random)(void) = (void *)BPF_FUNC_get_prandom_u32;
static long (*const redirect)(__u32 link, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const set_hash)(struct __sk_buff *, __u32 hash) = (void *)BPF_FUNC_set_hash;

#define PROBE_ETHERTYPE 0x88b5
#define KIND_AT (ETH_HLEN + 5)
// Enough to use several ECMP paths, without filling the conntrack table of a stateful firewall.
#define SOURCE_PORTS 16

enum kind { REQUEST = 1, REPLY };

SECTION("classifier") int answer(struct __sk_buff *skb) {
  struct frame frame;
  __u8 kind;
  if (load(skb, 0, &frame, sizeof frame) || load(skb, KIND_AT, &kind, 1)) return CONTINUE;
  if (frame.type != BIG16(PROBE_ETHERTYPE) || kind != REQUEST) return CONTINUE;
  // A request with equal MACs is for the agent, which controls the fragmentation of its reply.
  if (same_mac(&frame.to, &frame.from)) return CONTINUE;
  kind = REPLY;
  if (store(skb, KIND_AT, &kind, 1, 0)) return CONTINUE;
  // The device derives the UDP source port from the hash.
  set_hash(skb, (random() % SOURCE_PORTS + 1) * 0x9e3779b9U);
  return redirect(skb->ifindex, 0);
}

char terms[] SECTION("license") = "GPL";
