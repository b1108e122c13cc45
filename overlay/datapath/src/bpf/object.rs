//! Loads eBPF objects, and gives access to their programs and maps.

use std::collections::BTreeSet;
use std::error::Error;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::mpsc::Sender;
use std::{fs, io, iter};

use aya::maps::{self, DevMap, MapData, MapError};
use aya::programs::{ProgramError, ProgramInfo, SchedClassifier, loaded_programs};
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use weft_collections::{SortedMap, SortedSet};

use super::capacity::Capacities;
use super::desired::Desired;
use super::map::{self, CType, Map, PerCpuMap};
use super::program::{Program, Spec};
use super::resize::{MapSizes, Plan, Resize};
use crate::kernel::error::NetlinkError;

const REUSING: &str = "reuse the previous agent's eBPF maps";

/// A loaded object.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) entries: SortedMap<&'static str, Entry>,
    pub(crate) program: Box<dyn Program>,
    /// The kernel's id of each map.
    pub(crate) maps: SortedMap<String, u32>,
    /// Why some maps are larger than configured.
    pub(crate) refusals: Vec<String>,
    /// Dropping this ends the thread of a resize.
    _resize: Option<Sender<()>>,
}

/// A verified function of an object.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) fd: OwnedFd,
    /// The kernel's id, which a filter reports.
    pub(crate) id: u32,
}

/// An object's maps, each of which can be taken once.
pub(crate) struct Maps {
    spec: &'static Spec,
    loaded: Ebpf,
    inherited: MapSizes,
    refusals: Vec<String>,
}

impl Maps {
    /// Creates the maps of an object, but reuses those of the programs with the ids `previous`,
    /// unless their size changes. `scratch` is an unused path for a temporary mount.
    pub(crate) fn create(
        spec: &'static Spec,
        (previous, scratch): (&SortedSet<u32>, &Path),
        capacities: Capacities,
    ) -> Result<Self, NetlinkError> {
        let (mut loader, mut inherited) = (EbpfLoader::new(), maps_of(previous)?);
        let Plan { sizes, refusals } = Plan::new(spec, &inherited, capacities)?;
        for (name, size) in &sizes {
            loader.map_max_entries(name, *size);
        }
        let mut reused = SortedMap::new();
        for name in spec.reused {
            if let Some((id, size)) = inherited.get(*name).and_then(SortedMap::last_key_value)
                && sizes.get(name).is_none_or(|wanted| wanted == size)
            {
                reused.insert(*name, map::open(*id)?);
            }
        }
        // The loader can share a map only through a BPF file system.
        if !reused.is_empty() && !mount_bpf_file_system(scratch)? {
            reused.clear();
            inherited.clear();
        }
        let pinned = reused.iter().try_for_each(|(name, map)| {
            loader.map_pin_path(name, scratch.join(name));
            map.pin(scratch.join(name)).map_err(|error| failed(REUSING, error))
        });
        let load = |()| loader.load(spec.object).map_err(|error| failed("open the object", error));
        let loaded = pinned.and_then(load);
        if !reused.is_empty() {
            // A leftover mount would only keep the maps in memory.
            let _ = umount2(scratch, MntFlags::MNT_DETACH);
            let _ = fs::remove_dir(scratch);
        }
        Ok(Self { spec, loaded: loaded?, inherited, refusals })
    }

    pub(crate) fn take<K: CType, V: CType>(
        &mut self,
        name: &'static str,
    ) -> Result<Map<K, V>, NetlinkError> {
        #[cfg(test)]
        assert_eq!(super::btf::of_map(self.spec.object, name), [K::layout(), V::layout()]);
        Map::new(name, self.data(name))
    }

    pub(crate) fn take_per_cpu<K: CType, V: CType>(
        &mut self,
        name: &'static str,
    ) -> Result<PerCpuMap<K, V>, NetlinkError> {
        #[cfg(test)]
        assert_eq!(super::btf::of_map(self.spec.object, name), [K::layout(), V::layout()]);
        PerCpuMap::new(name, self.data(name))
    }

    pub(crate) fn take_links(&mut self, name: &str) -> Result<DevMap<MapData>, NetlinkError> {
        let map = maps::Map::DevMap(self.data(name)).try_into();
        map.map_err(|error| failed(&format!("use eBPF map `{name}`"), error))
    }

    fn data(&mut self, name: &str) -> MapData {
        match self.loaded.take_map(name) {
            Some(
                maps::Map::Array(data)
                | maps::Map::DevMap(data)
                | maps::Map::HashMap(data)
                | maps::Map::LpmTrie(data)
                | maps::Map::LruHashMap(data)
                | maps::Map::PerCpuArray(data)
                | maps::Map::PerCpuHashMap(data),
            ) => data,
            _ => unreachable!("the object `{}` defines the map `{name}`", self.spec.name),
        }
    }
}

/// Loads and verifies a program, which blocks. `numbers` are the networks whose entries stay.
pub(crate) fn load(
    spec: &'static Spec,
    previous: (&SortedSet<u32>, &Path),
    desired: &Desired,
    numbers: &BTreeSet<u16>,
) -> Result<Loaded, NetlinkError> {
    let mut maps = Maps::create(spec, previous, desired.capacities)?;
    let (mut entries, mut own) = (SortedMap::new(), MapSizes::new());
    for name in spec.hooks.iter().map(|hook| hook.entry).collect::<SortedSet<_>>() {
        let error = |error| failed(&format!("verify `{name}`"), error);
        let (fd, info) = verify(&mut maps.loaded, name)?;
        describe(info.map_ids().map_err(error)?, &mut own)?;
        entries.insert(name, Entry { fd, id: info.id() });
    }
    let ids = own.into_iter().filter_map(|(name, all)| Some((name, *all.keys().next()?))).collect();
    let resize = Resize::start(spec, &maps.inherited, &ids)?;
    let program = (spec.open)(&mut maps, desired, numbers)?;
    let resize = resize.map(|resize| resize.follow(previous.0.clone())).transpose()?;
    for cause in &maps.refusals {
        tracing::warn!(cause, "eBPF maps keep their size");
    }
    Ok(Loaded { entries, program, maps: ids, refusals: maps.refusals, _resize: resize })
}

/// Loads one function of an object that has no maps, which blocks.
pub(crate) fn load_without_maps(object: &[u8], name: &str) -> Result<OwnedFd, NetlinkError> {
    let mut loaded = Ebpf::load(object).map_err(|error| failed("open the object", error))?;
    Ok(verify(&mut loaded, name)?.0)
}

fn verify(object: &mut Ebpf, name: &str) -> Result<(OwnedFd, ProgramInfo), NetlinkError> {
    let error = |error| failed(&format!("verify `{name}`"), error);
    let found = object.program_mut(name).expect("the object defines this function");
    let function: &mut SchedClassifier = found.try_into().map_err(error)?;
    function.load().map_err(error)?;
    let fd = function.fd().map_err(error)?.as_fd().try_clone_to_owned();
    let fd = fd.map_err(|error| NetlinkError::io(format!("open `{name}`"), error))?;
    Ok((fd, function.info().map_err(error)?))
}

/// Lists the maps of these programs.
fn maps_of(programs: &SortedSet<u32>) -> Result<MapSizes, NetlinkError> {
    let mut maps = MapSizes::new();
    for program in find_programs(loaded_programs(), programs)? {
        describe(program.map_ids().map_err(|error| failed(REUSING, error))?, &mut maps)?;
    }
    Ok(maps)
}

/// Selects the programs with these ids from the kernel's listing.
pub(super) fn find_programs(
    listing: impl Iterator<Item = Result<ProgramInfo, ProgramError>>,
    ids: &SortedSet<u32>,
) -> Result<Vec<ProgramInfo>, NetlinkError> {
    let found = listing.take_while(|_| !ids.is_empty()).filter(|program| match program {
        Ok(program) => ids.contains(&program.id()),
        // A shortage must not cost the open connections. Other errors concern programs that have
        // just been unloaded, or that a security module hides.
        Err(error) => errno_of(error).is_some_and(is_shortage),
    });
    found.collect::<Result<_, _>>().map_err(|error| failed(REUSING, error))
}

/// Adds the maps with these ids to a listing.
fn describe(ids: Option<Vec<u32>>, maps: &mut MapSizes) -> Result<(), NetlinkError> {
    for id in ids.unwrap_or_default() {
        let info = maps::MapInfo::from_id(id).map_err(|error| failed("open an eBPF map", error))?;
        let name = info.name_as_str().unwrap_or_default().to_owned();
        maps.entry(name).or_default().insert(id, info.max_entries());
    }
    Ok(())
}

const fn is_shortage(errno: Errno) -> bool {
    matches!(errno, Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM)
}

/// Returns false if this process may never mount one.
fn mount_bpf_file_system(directory: &Path) -> Result<bool, NetlinkError> {
    fs::create_dir_all(directory).map_err(|error| NetlinkError::io(REUSING, error))?;
    match mount(Some("bpf"), directory, Some("bpf"), MsFlags::empty(), Some("mode=700")) {
        Ok(()) => Ok(true),
        Err(errno) if is_shortage(errno) => Err(NetlinkError::io(REUSING, errno)),
        Err(error) => {
            tracing::warn!(%error, "cannot reuse the previous agent's flow tables; open \
                 connections to services may stall or be reset");
            Ok(false)
        }
    }
}

pub(super) fn errno_of(error: &(dyn Error + 'static)) -> Option<Errno> {
    let mut chain = iter::successors(Some(error), |&error| error.source());
    chain.find_map(|error| error.downcast_ref::<io::Error>()?.raw_os_error()).map(Errno::from_raw)
}

/// Converts an error of the loader, whose own messages mostly omit the errno.
pub(crate) fn failed(doing: &str, error: impl Error + 'static) -> NetlinkError {
    let first: &(dyn Error + 'static) = &error;
    let chain = || iter::successors(Some(first), |&error| error.source());
    // Maps are created in random order. With the map's name, each retry would log a new warning.
    let is_creation =
        chain().any(|error| matches!(error.downcast_ref(), Some(MapError::CreateError { .. })));
    let mut text = if is_creation { "cannot create a map".to_owned() } else { error.to_string() };
    if let Some(cause) = chain().find_map(|error| error.downcast_ref::<io::Error>()) {
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        if cause.raw_os_error() == Some(Errno::EPERM as i32) && is_locked_memory_limited() {
            text.push_str(
                "; this kernel counts eBPF against RLIMIT_MEMLOCK, so give the agent \
                 CAP_SYS_RESOURCE or remove that limit",
            );
        }
    }
    NetlinkError::io(doing, io::Error::other(text))
}

/// Whether a limit on locked memory applies to eBPF. Linux 5.11 and later charge the cgroup.
pub(super) fn is_locked_memory_limited() -> bool {
    KernelVersion::current().is_ok_and(|kernel| kernel < KernelVersion::new(5, 11, 0))
        && getrlimit(Resource::RLIMIT_MEMLOCK).is_ok_and(|(soft, _)| soft != RLIM_INFINITY)
}

#[cfg(test)]
mod tests {
    use aya::sys::SyscallError;

    use super::*;

    #[test]
    fn a_listing_that_fails_for_a_shortage_does_not_show_that_programs_are_unloaded() {
        let find = |errno: Errno| {
            let error = SyscallError { call: "bpf_prog_get_fd_by_id", io_error: errno.into() };
            find_programs(iter::once(Err(error.into())), &iter::once(7).collect())
        };
        assert!(find(Errno::EMFILE).is_err() && find(Errno::ENOMEM).is_err());
        assert!(find(Errno::ENOENT).unwrap().is_empty());
    }
}
