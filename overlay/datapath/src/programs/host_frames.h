// SPDX-License-Identifier: Apache-2.0 OR GPL-2.0-only
//
// What the return path passes to the fast path, whose filter runs later on the same link (ADR 58).

#pragma once

// The first two bytes of every host's MAC address, as a little-endian word.
#define HOST_MAC_PREFIX 0x770e

// This word of a packet's control buffer holds one of the two notes below.
#define HOST_NOTE_WORD 2
// The return path has seen this frame from another host.
#define HOST_TRACKED 0x74726b64
// In a tunnel, this packet has the host's MAC address, whose last four bytes are in HOST_MAC_WORD.
#define HOST_FORWARDS 0x66776473
#define HOST_MAC_WORD 3
