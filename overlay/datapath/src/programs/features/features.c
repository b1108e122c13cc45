// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// Uses each optional kernel feature that the other objects use: BTF with enums, program names,
// constants, a device map and reads of kernel memory. Opening it makes the loader detect them; see
// `bpf/probe.rs`. The program never runs. `scripts/ebpf` compiles this.

#include "../packet.h"

static long (*const read_kernel)(void *to, __u32 length,
                                 const void *from) = (void *)BPF_FUNC_probe_read_kernel;

enum key { FIRST };
const volatile enum key constant;
MAP(devices, BPF_MAP_TYPE_DEVMAP, __u32, __u32, 1, 0);

SECTION("classifier") int features(struct __sk_buff *skb) {
  __u32 key = constant;
  return read_kernel(&key, sizeof key, skb) || lookup(&devices, &key);
}
