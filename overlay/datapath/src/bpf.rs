//! Loads eBPF objects, and gives access to their programs and maps.

use std::error::Error;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::{fs, io, iter};

use aya::maps::{Map, MapData, MapError};
use aya::programs::SchedClassifier;
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};

use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::on_own_thread;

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
fn is_locked_memory_limited() -> bool {
    KernelVersion::current().is_ok_and(|kernel| kernel < KernelVersion::new(5, 11, 0))
        && getrlimit(Resource::RLIMIT_MEMLOCK).is_ok_and(|(soft, _)| soft != RLIM_INFINITY)
}

pub(crate) fn program(loaded: &mut Ebpf, name: &str) -> Result<OwnedFd, NetlinkError> {
    let doing = || format!("load eBPF program `{name}`");
    let found = loaded.program_mut(name).expect("the eBPF object defines this name");
    let program: &mut SchedClassifier = found.try_into().map_err(|e| failed(&doing(), e))?;
    program.load().map_err(|error| failed(&doing(), error))?;
    let fd = program.fd().map_err(|error| failed(&doing(), error))?;
    fd.as_fd().try_clone_to_owned().map_err(|error| NetlinkError::io(doing(), error))
}

pub(crate) fn take<T: TryFrom<Map, Error = MapError>>(
    loaded: &mut Ebpf,
    name: &str,
) -> Result<T, NetlinkError> {
    let map = loaded.take_map(name).expect("the eBPF object defines this name");
    T::try_from(map).map_err(|error| failed(&format!("use eBPF map `{name}`"), error))
}

/// Treats the removal of a missing key as success.
pub(crate) fn tolerate_absence(removed: Result<(), MapError>) -> Result<(), NetlinkError> {
    match removed {
        Ok(()) | Err(MapError::KeyNotFound) => Ok(()),
        Err(MapError::SyscallError(error))
            if error.io_error.raw_os_error() == Some(Errno::ENOENT as i32) =>
        {
            Ok(())
        }
        Err(error) => Err(failed("delete an eBPF map entry", error)),
    }
}

/// Reads the field at offset `at` of a C structure.
pub(crate) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the C structure contains the field")
}

pub(crate) fn encode_address(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

pub(crate) fn decode_address(octets: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(octets).to_canonical()
}

/// Concatenates the fields of a C structure.
pub(crate) fn joined<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    parts.concat().try_into().expect("the fields fill the C structure")
}

/// A loader without the kernel's type information (BTF), which Weft's programs do not use.
///
/// aya's only constructor parses the BTF if the file exists, which takes about 19 MB. glibc keeps
/// that memory after it is freed, once in each thread's arena. So the constructor runs on a thread
/// that does not see the file.
pub(crate) fn loader<'a>() -> EbpfLoader<'a> {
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

/// Loads an object. The maps named in `reused` come from the program with the id `previous`, which
/// the previous agent loaded. `scratch` is an unused path for a temporary mount.
pub(crate) fn load(
    object: &[u8],
    previous: Option<u32>,
    reused: &[&str],
    scratch: &Path,
) -> Result<Ebpf, NetlinkError> {
    let warn = |error: &NetlinkError| {
        tracing::warn!(%error, "cannot reuse the previous agent's flow tables; open connections to \
             services may stall or be reset");
    };
    let inherited = previous
        .and_then(|id| load_with_maps_of(object, id, reused, scratch).inspect_err(warn).ok());
    let fresh = || loader().load(object).map_err(|e| failed("load eBPF programs", e));
    inherited.map_or_else(fresh, Ok)
}

/// The loader can share a map only through a BPF file system, so this mounts one temporarily.
fn load_with_maps_of(
    object: &[u8],
    program: u32,
    reused: &[&str],
    directory: &Path,
) -> Result<Ebpf, NetlinkError> {
    const DOING: &str = "take over the previous agent's flow tables";
    let mut programs = aya::programs::loaded_programs().flatten();
    let maps = programs.find(|info| info.id() == program).and_then(|info| info.map_ids().ok()?);
    fs::create_dir_all(directory).map_err(|error| NetlinkError::io(DOING, error))?;
    let mounted = mount(Some("bpf"), directory, Some("bpf"), MsFlags::empty(), Some("mode=700"));
    let loaded = mounted.map_err(|error| NetlinkError::io(DOING, error)).and_then(|()| {
        let mut loader = loader();
        for id in maps.unwrap_or_default() {
            let map = MapData::from_id(id).map_err(|error| failed(DOING, error))?;
            let info = map.info().map_err(|error| failed(DOING, error))?;
            if let Some(name) = reused.iter().find(|name| info.name_as_str() == Some(name)) {
                map.pin(directory.join(name)).map_err(|error| failed(DOING, error))?;
                loader.map_pin_path(name, directory.join(name));
            }
        }
        loader.load(object).map_err(|error| failed(DOING, error))
    });
    // Ignore cleanup errors. A leftover mount would only keep the flow tables in memory.
    let _ = umount2(directory, MntFlags::MNT_DETACH);
    let _ = fs::remove_dir(directory);
    loaded
}
