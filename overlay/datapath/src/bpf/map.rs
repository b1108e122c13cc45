//! eBPF maps with typed keys and values.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsFd;

use aya::maps::{HashMap, IterableMap, MapData, MapError, PerCpuHashMap, PerCpuValues};
use nix::errno::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::failed;
use crate::kernel::error::NetlinkError;

/// A map's key or value, or a field of one. Declare structures with [`c_struct`].
pub(crate) trait CType: FromBytes + IntoBytes + Immutable + Copy + Ord + fmt::Debug {
    /// A type of the same size that aya accepts. Implementing aya's trait needs unsafe code.
    type Bytes: aya::Pod + FromBytes + IntoBytes + Immutable;

    #[cfg(test)]
    fn layout() -> super::btf::Layout {
        super::btf::Layout { size: size_of::<Self>(), fields: Vec::new() }
    }
}

macro_rules! integers {
    ($($name:ty),*) => {$(
        impl CType for $name {
            type Bytes = [u8; size_of::<Self>()];
        }
    )*};
}
integers!(u8, u16, u32, u64, Port);

impl<T: CType, const N: usize> CType for [T; N] {
    type Bytes = [T::Bytes; N];

    #[cfg(test)]
    fn layout() -> super::btf::Layout {
        super::btf::Layout { size: size_of::<Self>(), ..T::layout() }
    }
}

/// A port in network byte order.
pub(crate) type Port = zerocopy::network_endian::U16;

/// Declares counterparts of C structures. The fields have the same names as in C, because unit
/// tests compare every map that is opened with the object's type information.
macro_rules! c_struct {
    ($($(#[$meta:meta])* $visibility:vis struct $name:ident {
        $($(#[$field_meta:meta])* $field_visibility:vis $field:ident: $type:ty),* $(,)?
    })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(zerocopy::FromBytes, zerocopy::IntoBytes, zerocopy::Immutable)]
        #[repr(C)]
        $visibility struct $name {
            $($(#[$field_meta])* $field_visibility $field: $type),*
        }

        impl $crate::bpf::map::CType for $name {
            type Bytes = [u8; size_of::<Self>()];

            #[cfg(test)]
            fn layout() -> $crate::bpf::btf::Layout {
                let fields = vec![$((
                    stringify!($field).to_owned(),
                    std::mem::offset_of!(Self, $field),
                    <$type as $crate::bpf::map::CType>::layout(),
                )),*];
                $crate::bpf::btf::Layout { size: size_of::<Self>(), fields }
            }
        }
    )*};
}
pub(crate) use c_struct;

c_struct! {
    /// `struct address` in `packet.h`. An IPv4 address is mapped into IPv6.
    pub(crate) struct Address { words: [u8; 16] }

    /// `struct mac` in `packet.h`. All zeros stand for no address.
    pub(crate) struct MacAddress { words: [u8; 6] }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(ip) => Self { words: ip.to_ipv6_mapped().octets() },
            IpAddr::V6(ip) => Self { words: ip.octets() },
        }
    }
}

impl From<Address> for IpAddr {
    fn from(address: Address) -> Self {
        Ipv6Addr::from(address.words).to_canonical()
    }
}

impl<M: Into<Option<weft_api::Mac>>> From<M> for MacAddress {
    fn from(mac: M) -> Self {
        mac.into().map_or_else(Self::default, |mac| Self { words: mac.octets() })
    }
}

impl MacAddress {
    pub(crate) fn get(self) -> Option<weft_api::Mac> {
        (self != Self::default()).then(|| weft_api::Mac::from_bytes(self.words))
    }
}

fn cast<A: IntoBytes + Immutable, B: FromBytes>(from: &A) -> B {
    B::read_from_bytes(from.as_bytes()).expect("`CType::Bytes` has the size of its type")
}

/// A hash map, an LRU map, an LPM trie or an array, which all use the same system calls. A trie's
/// key starts with the prefix length, and an array's key is a `u32`.
pub(crate) struct Map<K: CType, V: CType> {
    name: &'static str,
    capacity: usize,
    map: HashMap<MapData, K::Bytes, V::Bytes>,
}

impl<K: CType, V: CType> Map<K, V> {
    pub(super) fn new(name: &'static str, data: MapData) -> Result<Self, NetlinkError> {
        let capacity = data.info().map_err(error("use", name))?.max_entries() as usize;
        let map = aya::maps::Map::HashMap(data).try_into().map_err(error("use", name))?;
        Ok(Self { name, capacity, map })
    }

    /// Returns a second handle of the same map, for another thread.
    pub(crate) fn try_clone(&self) -> Result<Self, NetlinkError> {
        let fd = self.map.map().fd().as_fd().try_clone_to_owned();
        let fd = fd.map_err(|e| NetlinkError::io(format!("use eBPF map `{}`", self.name), e))?;
        Self::new(self.name, MapData::from_fd(fd).map_err(error("use", self.name))?)
    }

    /// The maximum number of entries.
    pub(crate) const fn capacity(&self) -> usize {
        self.capacity
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.map.get(&cast(key), 0).ok().map(|value| cast(&value))
    }

    pub(crate) fn insert(&mut self, key: &K, value: &V) -> Result<(), NetlinkError> {
        let (key, value): (K::Bytes, V::Bytes) = (cast(key), cast(value));
        self.map.insert(&key, &value, 0).map_err(error("write to", self.name))
    }

    /// Writes an entry, or deletes it if there is no value.
    pub(crate) fn set(&mut self, key: &K, value: Option<V>) -> Result<(), NetlinkError> {
        match value {
            Some(value) => self.insert(key, &value),
            None => self.remove(key).map(drop),
        }
    }

    /// Deletes an entry, and returns whether it existed.
    pub(crate) fn remove(&mut self, key: &K) -> Result<bool, NetlinkError> {
        was_present(self.map.remove(&cast(key))).map_err(error("delete from", self.name))
    }

    /// Walks the keys, with one system call each. The kernel restarts a walk whose current entry
    /// is deleted, so keys can repeat, and the walk is bounded.
    pub(crate) fn keys(&self) -> impl Iterator<Item = K> {
        self.map.keys().take(2 * self.capacity()).flatten().map(|key| cast(&key))
    }

    /// Walks the entries, like [`Self::keys`].
    pub(crate) fn entries(&self) -> impl Iterator<Item = (K, V)> {
        self.keys().filter_map(|key| Some((key, self.get(&key)?)))
    }
}

/// A hash map or an array with one value for each CPU.
pub(crate) struct PerCpuMap<K: CType, V: CType> {
    name: &'static str,
    map: PerCpuHashMap<MapData, K::Bytes, V::Bytes>,
}

impl<K: CType, V: CType> PerCpuMap<K, V> {
    pub(super) fn new(name: &'static str, data: MapData) -> Result<Self, NetlinkError> {
        let map = aya::maps::Map::PerCpuHashMap(data).try_into().map_err(error("use", name))?;
        Ok(Self { name, map })
    }

    /// The value of each CPU; empty if the key is missing.
    pub(crate) fn get(&self, key: &K) -> Vec<V> {
        self.map.get(&cast(key), 0).map(|all| all.iter().map(cast).collect()).unwrap_or_default()
    }

    /// Adds an entry whose values are zero.
    pub(crate) fn insert_zeroed(&mut self, key: &K) -> Result<(), NetlinkError> {
        let (key, zero): (K::Bytes, V::Bytes) = (cast(key), cast(&V::new_zeroed()));
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error);
        let values = cpus.and_then(|cpus| PerCpuValues::try_from(vec![zero; cpus.get() as usize]));
        let values = values.map_err(|error| NetlinkError::io("count the CPUs", error))?;
        self.map.insert(&key, values, 0).map_err(error("write to", self.name))
    }

    pub(crate) fn remove(&mut self, key: &K) -> Result<bool, NetlinkError> {
        was_present(self.map.remove(&cast(key))).map_err(error("delete from", self.name))
    }
}

impl<K: CType, V: CType> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl<K: CType, V: CType> fmt::Debug for PerCpuMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Opens the map with this id.
pub(super) fn open(id: u32) -> Result<MapData, NetlinkError> {
    MapData::from_id(id).map_err(|error| failed("open an eBPF map", error))
}

fn error(verb: &str, name: &str) -> impl FnOnce(MapError) -> NetlinkError {
    move |error| failed(&format!("{verb} eBPF map `{name}`"), error)
}

fn was_present(removed: Result<(), MapError>) -> Result<bool, MapError> {
    match removed {
        Err(MapError::KeyNotFound) => Ok(false),
        Err(MapError::SyscallError(error))
            if error.io_error.raw_os_error() == Some(Errno::ENOENT as i32) =>
        {
            Ok(false)
        }
        removed => removed.map(|()| true),
    }
}
