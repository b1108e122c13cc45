// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Admits TCP connections to a program's table of established connections (ADR 48). The kernel never
// evicts from that table; `connection_table.rs` frees room in it. Include `packet.h` first.

#pragma once

#define CONNECTIONS_MAX 131072
// From this size until the agent's next sweep, each user can add only RESERVE_PER_USER connections.
#define RESERVE_FROM 100000
#define RESERVE_PER_USER 2048
#define RESERVE_SLOT_BITS 10
#define ALREADY_EXISTS (-17)

// BASELINE + GROWTH is the table's size, plus an offset if it is resized. Only the agent writes
// BASELINE. REFUSALS counts packets. From RESERVES on, slots count connections by a user's hash.
enum usage_slot { BASELINE, GROWTH, REFUSALS, RESERVES };
MAP(table_usage, BPF_MAP_TYPE_ARRAY, __u32, __s64, RESERVES + (1 << RESERVE_SLOT_BITS), 0);

INLINE __s64 usage_of(__u32 slot) {
  __s64 *count = lookup(&table_usage, &slot);
  return count ? *count : 0;
}

INLINE void add_usage(__u32 slot, __s64 amount) {
  __s64 *count = lookup(&table_usage, &slot);
  if (count) __sync_fetch_and_add(count, amount);
}

INLINE __u32 reserve_slot(const struct address *user) {
  __u32 mixed = __builtin_bswap32(user->words[1] ^ user->words[3]) * 0x9e3779b1;
  return RESERVES + (mixed >> (32 - RESERVE_SLOT_BITS));
}

INLINE int is_nearly_full(void) { return usage_of(BASELINE) + usage_of(GROWTH) >= RESERVE_FROM; }

FUNCTION int has_room_for(const struct address *user) {
  if (!is_nearly_full() || usage_of(reserve_slot(user)) < RESERVE_PER_USER) return 1;
  add_usage(REFUSALS, 1);
  return 0;
}

// Adds a connection, and returns whether the table now has it.
INLINE int admit(void *table, const void *key, const void *flow, const struct address *user) {
  int error = update(table, key, flow, BPF_NOEXIST);
  if (error == ALREADY_EXISTS) return 1;
  add_usage(error ? REFUSALS : GROWTH, 1);
  if (!error && is_nearly_full()) add_usage(reserve_slot(user), 1);
  return !error;
}

INLINE void release(void *table, const void *key, const struct address *user) {
  if ((int)delete(table, key)) return;
  add_usage(GROWTH, -1);
  if (usage_of(reserve_slot(user)) > 0) add_usage(reserve_slot(user), -1);
}

// The state of a connection that has one entry for both directions. The bits of the second end are
// shifted left by one.
enum connection_state { SENT_FIN = 2, BOTH_FINS = 6, SENT_ACK = 8, BOTH_ACKS = 24 };

// The bits that a segment from the end 0 or 1 adds to the state.
INLINE __u32 state_bits(__u32 tcp_flags, __u32 end) {
  if (tcp_flags & TCP_RST) return BOTH_FINS;
  return ((tcp_flags & TCP_FIN ? SENT_FIN : 0) | (tcp_flags & TCP_ACK ? SENT_ACK : 0)) << end;
}

INLINE int is_closed(__u32 state) { return (state & BOTH_FINS) == BOTH_FINS; }

INLINE int is_confirmed(__u32 state) { return (state & BOTH_ACKS) == BOTH_ACKS; }

// Moves a connection to the table that its state calls for. An established connection keeps its
// stale entry in `recent`, and a closed one is written there before it leaves `established`. So a
// lookup in `established` and then in `recent` cannot miss a connection that is being moved.
INLINE void place(void *established, void *recent, const void *key, const void *flow, __u32 state,
                  int is_established, const struct address *user) {
  if (is_closed(state) || !is_confirmed(state)) {
    if (!is_established) return;
    update(recent, key, flow, BPF_ANY);
    release(established, key, user);
  } else if (!is_established && has_room_for(user)) {
    admit(established, key, flow, user);
  }
}
