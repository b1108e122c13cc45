//! Loads eBPF objects whose programs attach to the kernel's raw tracepoints.

use std::io;

use aya::programs::RawTracePoint;
use aya::{Ebpf, EbpfLoader, maps};

use super::failed;
use super::map::{CType, Map};
use super::object::is_locked_memory_limited;
use crate::kernel::error::NetlinkError;

/// Attached programs. Dropping this detaches them.
#[derive(Debug)]
pub(crate) struct Tracepoints {
    loaded: Ebpf,
    #[cfg(test)]
    object: &'static [u8],
}

impl Tracepoints {
    /// Attaches each of the functions `names` to the tracepoint of the same name, which blocks.
    /// `offsets` is the value of the object's constant of that name.
    pub(crate) fn attach(
        object: &'static [u8],
        offsets: &[u32],
        names: &[&str],
    ) -> Result<Self, NetlinkError> {
        if let Some(cause) = super::probe::missing_support() {
            return Err(NetlinkError::io("load eBPF programs", io::Error::other(cause)));
        }
        // The filters need that memory more.
        if is_locked_memory_limited() {
            let error = io::Error::other("this kernel counts them against RLIMIT_MEMLOCK");
            return Err(NetlinkError::io("create further eBPF maps", error));
        }
        let loaded = EbpfLoader::new().override_global("offsets", offsets, true).load(object);
        let mut loaded = loaded.map_err(|error| failed("open the object", error))?;
        for name in names {
            let error = |error| failed(&format!("attach to the tracepoint `{name}`"), error);
            let found = loaded.program_mut(name).expect("the object defines this function");
            let program: &mut RawTracePoint = found.try_into().map_err(error)?;
            program.load().map_err(error)?;
            program.attach(name).map_err(error)?;
        }
        Ok(Self {
            loaded,
            #[cfg(test)]
            object,
        })
    }

    /// Takes a hash map.
    pub(crate) fn take<K: CType, V: CType>(
        &mut self,
        name: &'static str,
    ) -> Result<Map<K, V>, NetlinkError> {
        #[cfg(test)]
        assert_eq!(super::btf::of_map(self.object, name), [K::layout(), V::layout()]);
        match self.loaded.take_map(name) {
            Some(maps::Map::HashMap(data)) => Map::new(name, data),
            _ => unreachable!("the object defines the hash map `{name}`"),
        }
    }
}
