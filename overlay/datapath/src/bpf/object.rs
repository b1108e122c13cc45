//! Loads eBPF objects, and gives access to their programs and maps.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::{fs, io, iter};

use aya::maps::{self, DevMap, MapData, MapError};
use aya::programs::SchedClassifier;
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};

use super::desired::Desired;
use super::map::{CType, Map, PerCpuMap};
use super::program::{Program, Spec};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::on_own_thread;

const REUSING: &str = "reuse the previous agent's eBPF maps";

/// A loaded object.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) entries: BTreeMap<&'static str, Entry>,
    pub(crate) program: Box<dyn Program>,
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
}

impl Maps {
    /// Creates the maps of an object, but reuses those of the programs with the ids `previous`.
    /// `scratch` is an unused path for a temporary mount.
    pub(crate) fn create(
        spec: &'static Spec,
        (previous, scratch): (&BTreeSet<u32>, &Path),
    ) -> Result<Self, NetlinkError> {
        let (mut loader, mut reused) = (loader(), maps_of(previous, spec.reused)?);
        // The loader can share a map only through a BPF file system.
        if !reused.is_empty() && !mount_bpf_file_system(scratch)? {
            reused.clear();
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
        Ok(Self { spec, loaded: loaded? })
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
    previous: (&BTreeSet<u32>, &Path),
    desired: &Desired,
    numbers: &BTreeSet<u16>,
) -> Result<Loaded, NetlinkError> {
    let mut maps = Maps::create(spec, previous)?;
    let mut entries = BTreeMap::new();
    for name in spec.hooks.iter().map(|hook| hook.entry).collect::<BTreeSet<_>>() {
        let error = |error| failed(&format!("verify `{name}`"), error);
        let found = maps.loaded.program_mut(name).expect("the object defines this function");
        let function: &mut SchedClassifier = found.try_into().map_err(error)?;
        function.load().map_err(error)?;
        let fd = function.fd().map_err(error)?.as_fd().try_clone_to_owned();
        let fd = fd.map_err(|error| NetlinkError::io(format!("open `{name}`"), error))?;
        entries.insert(name, Entry { fd, id: function.info().map_err(error)?.id() });
    }
    Ok(Loaded { entries, program: (spec.open)(&mut maps, desired, numbers)? })
}

/// Opens the named maps of these programs. If several have a map, the newest program's is used.
fn maps_of(
    programs: &BTreeSet<u32>,
    names: &[&'static str],
) -> Result<BTreeMap<&'static str, MapData>, NetlinkError> {
    let mut maps = BTreeMap::new();
    for program in aya::programs::loaded_programs().take_while(|_| !programs.is_empty()) {
        let ids = match program {
            Ok(program) if programs.contains(&program.id()) => program.map_ids(),
            // A shortage must not cost the open connections. Other errors concern programs that
            // have just been unloaded, or that a security module hides.
            Err(error) if errno_of(&error).is_some_and(is_shortage) => Err(error),
            Ok(_) | Err(_) => continue,
        };
        for id in ids.map_err(|error| failed(REUSING, error))?.unwrap_or_default() {
            let map = MapData::from_id(id).map_err(|error| failed(REUSING, error))?;
            let info = map.info().map_err(|error| failed(REUSING, error))?;
            if let Some(name) = names.iter().find(|name| info.name_as_str() == Some(name)) {
                maps.insert(*name, map);
            }
        }
    }
    Ok(maps)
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

/// A loader without the kernel's type information (BTF), which Weft's programs do not use.
///
/// aya's only constructor parses the BTF if the file exists, which takes about 19 MB. glibc keeps
/// that memory after it is freed, once in each thread's arena. So the constructor runs on a thread
/// that does not see the file.
fn loader<'a>() -> EbpfLoader<'a> {
    let without_btf = on_own_thread(|| hide_kernel_btf().map(|()| EbpfLoader::new()));
    let mut loader = without_btf.ok().and_then(Result::ok).unwrap_or_default();
    loader.btf(None);
    loader
}

/// Moves this thread into a new mount namespace, in which the directory of the BTF is empty.
fn hide_kernel_btf() -> nix::Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // Without this step, the next mount would propagate to the host.
    mount(none, "/sys", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("tmpfs"), "/sys/kernel/btf", Some("tmpfs"), MsFlags::MS_RDONLY, none)
}
