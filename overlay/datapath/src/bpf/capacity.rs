//! The configurable capacities of eBPF maps (ADR 59).

use aya::maps::MapData;
use weft_collections::SortedMap;

use super::map::{CType, Map};
use crate::kernel::error::NetlinkError;

const GIB: u64 = 1 << 30;

type OpenMap = fn(&'static str, MapData) -> Result<Box<dyn RawMap>, NetlinkError>;

/// The limits that determine the size of a host's eBPF maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacities {
    /// Open TCP connections in each connection table.
    pub connections: u32,
    /// Other flows in each program.
    pub flows: u32,
    /// Backends of all services.
    pub backends: u32,
}

impl Default for Capacities {
    /// The capacities that the C sources declare.
    fn default() -> Self {
        Self { connections: 98_304, flows: 32_768, backends: 131_072 }
    }
}

impl Capacities {
    /// Returns the defaults for a host with this many bytes of memory. The thresholds lie between
    /// the usual sizes, because the kernel reports less memory than is installed.
    pub fn for_memory(bytes: u64) -> Self {
        match bytes / GIB {
            0..3 => Self { connections: 24_576, flows: 4096, backends: 16_384 },
            3..6 => Self { connections: 49_152, flows: 16_384, backends: 65_536 },
            6.. => Self::default(),
        }
    }

    pub(super) const fn of(self, limit: Limit) -> u32 {
        match limit {
            Limit::Connections => self.connections,
            Limit::Flows => self.flows,
            Limit::Backends => self.backends,
        }
    }
}

/// A field of [`Capacities`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    Connections,
    Flows,
    Backends,
}

impl Limit {
    /// The configuration key.
    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Connections => "max_connections",
            Self::Flows => "max_flows",
            Self::Backends => "max_backends",
        }
    }
}

/// What a map holds, which decides whether a smaller map may lose an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Established connections, which may fill three quarters of the map.
    Connections,
    /// Entries that only the agent writes.
    Services,
    /// Flows that are in use until they expire, with the offset of `seen_ns` in a value.
    Datagrams(usize),
    /// TCP connections that are opening or closed, with the same offset.
    Handshakes(usize),
    /// Entries that no open connection depends on.
    Cache,
}

/// A map whose size is proportional to a limit.
#[derive(Debug)]
pub(crate) struct Resizable {
    pub(super) name: &'static str,
    pub(super) content: Content,
    /// The map's size at the default [`Capacities`].
    default_size: u32,
    open: OpenMap,
}

impl Resizable {
    pub(crate) const fn new<K, V>(name: &'static str, content: Content, default_size: u32) -> Self
    where
        K: CType<Bytes: Send> + 'static,
        V: CType<Bytes: Send> + 'static,
    {
        Self {
            name,
            content,
            default_size,
            open: |name, data| Ok(Box::new(Map::<K, V>::new(name, data)?)),
        }
    }

    pub(super) const fn limit(&self) -> Limit {
        match self.content {
            Content::Connections => Limit::Connections,
            Content::Services => Limit::Backends,
            Content::Datagrams(_) | Content::Handshakes(_) | Content::Cache => Limit::Flows,
        }
    }

    /// The map's size at this value of its limit.
    pub(super) fn size_at(&self, limit: u32) -> u32 {
        scale(self.default_size, limit, Capacities::default().of(self.limit()))
    }

    /// The value of the limit at which the map has this size.
    pub(super) fn limit_at(&self, size: u32) -> u32 {
        scale(Capacities::default().of(self.limit()), size, self.default_size)
    }

    pub(super) fn open(&self, id: u32) -> Result<Box<dyn RawMap>, NetlinkError> {
        (self.open)(self.name, super::map::open(id)?)
    }
}

fn scale(value: u32, numerator: u32, denominator: u32) -> u32 {
    let scaled = (u64::from(value) * u64::from(numerator)).div_ceil(denominator.into());
    scaled.try_into().unwrap_or(u32::MAX)
}

pub(super) type RawEntries = SortedMap<Vec<u8>, Vec<u8>>;

/// A map without its types.
pub(super) trait RawMap: Send {
    fn read_all(&self) -> RawEntries;

    fn read(&self, key: &[u8]) -> Option<Vec<u8>>;

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), NetlinkError>;
}

impl<K: CType<Bytes: Send>, V: CType<Bytes: Send>> RawMap for Map<K, V> {
    fn read_all(&self) -> RawEntries {
        self.entries()
            .map(|(key, value)| (key.as_bytes().into(), value.as_bytes().into()))
            .collect()
    }

    fn read(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.get(&typed(key)).map(|value| value.as_bytes().into())
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), NetlinkError> {
        self.set(&typed(key), value.map(typed))
    }
}

fn typed<T: CType>(bytes: &[u8]) -> T {
    T::read_from_bytes(bytes).expect("the bytes come from a map with the same types")
}
