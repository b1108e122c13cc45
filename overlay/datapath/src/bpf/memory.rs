//! Measures the kernel memory of eBPF maps.

use std::fs;
use std::os::fd::{AsFd, AsRawFd};

use aya::maps::{MapInfo, MapType};
use aya::util::{KernelVersion, nr_cpus};

/// The sizes of the kernel's `struct bucket` and `struct htab_elem`.
const BUCKET_BYTES: u64 = 16;
const ELEMENT_BYTES: u64 = 48;

/// Returns the bytes of the map with this id.
pub(crate) fn of_map(id: u32) -> Option<u64> {
    let map = super::map::open(id).ok()?;
    // Older kernels report the size that the map would have if it were full.
    if KernelVersion::current().is_ok_and(|kernel| kernel < KernelVersion::new(6, 4, 0)) {
        return preallocated(&map.info().ok()?);
    }
    let path = format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd());
    let fields = fs::read_to_string(path).ok()?;
    fields.lines().find_map(|line| line.strip_prefix("memlock:")?.trim().parse().ok())
}

/// Estimates the bytes of an empty map. Of Weft's hash maps, only the LRU maps preallocate entries.
fn preallocated(map: &MapInfo) -> Option<u64> {
    let [key, value] = [map.key_size(), map.value_size()].map(|it| it.next_multiple_of(8));
    let (key, value, size) = (u64::from(key), u64::from(value), u64::from(map.max_entries()));
    let buckets = size.next_power_of_two() * BUCKET_BYTES;
    Some(match map.map_type().ok() {
        Some(MapType::LruHash) => buckets + size * (ELEMENT_BYTES + key + value),
        Some(MapType::Hash | MapType::PerCpuHash) => buckets,
        Some(MapType::PerCpuArray) => size * value * u64::from(nr_cpus().ok()?.get()),
        Some(MapType::LpmTrie) => 0,
        _ => size * value,
    })
}
