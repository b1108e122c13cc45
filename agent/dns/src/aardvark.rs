//! Follows the files from which aardvark-dns serves the names of podman's bridge networks.
//!
//! netavark does not pass a container's other networks to a plugin, and may set them up later. It
//! writes these files last, before podman creates the container's process.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use std::{fs, io, thread};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::sync::watch;
use weft_collections::{SortedMap, SortedSet};

/// Has one file for each bridge network with DNS. The path is fixed for rootful podman.
const DIRECTORY: &str = "/run/containers/networks/aardvark-dns";
/// The end of an internal network's file name.
const INTERNAL: &str = "%int";
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// One bridge network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Bridge {
    /// The addresses on which aardvark-dns listens.
    pub(super) servers: Vec<IpAddr>,
    /// If so, aardvark-dns does not forward the network's queries.
    pub(super) is_internal: bool,
    containers: SortedSet<String>,
}

/// The bridge networks of this host, by file name.
#[derive(Debug, Default)]
pub(super) struct Bridges(SortedMap<OsString, Bridge>);

impl Bridges {
    /// Lists a container's networks.
    pub(super) fn of<'a>(&'a self, container: &'a str) -> impl Iterator<Item = &'a Bridge> {
        self.0.values().filter(move |bridge| bridge.containers.contains(container))
    }

    fn read_file(&mut self, name: OsString) -> io::Result<()> {
        let text = match fs::read_to_string(Path::new(DIRECTORY).join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read?,
        };
        match parse(&text, name.to_string_lossy().ends_with(INTERNAL)) {
            Some(bridge) => self.0.insert(name, bridge),
            None => self.0.remove(&name),
        };
        Ok(())
    }
}

/// Parses a file. Its first line starts with the servers, and each other line with a container ID.
fn parse(text: &str, is_internal: bool) -> Option<Bridge> {
    let mut first_words = text.lines().filter_map(|line| line.split(' ').next());
    let servers = first_words.next()?.split(',').map(|server| server.parse().ok());
    let servers = servers.collect::<Option<_>>()?;
    Some(Bridge { servers, is_internal, containers: first_words.map(str::to_owned).collect() })
}

/// Subscribes to the networks. The first call starts to follow them.
pub(super) fn subscribe() -> watch::Receiver<Bridges> {
    static BRIDGES: OnceLock<watch::Receiver<Bridges>> = OnceLock::new();
    let start = || {
        let (sender, receiver) = watch::channel(Bridges::default());
        // Read at once, so that a resolver takes over from its predecessor without a gap.
        let mut watched = start_watch(&sender);
        thread::spawn(move || {
            while !sender.is_closed() {
                if watched.and_then(|inotify| follow(&inotify, &sender)).is_err() {
                    thread::sleep(RETRY_DELAY);
                }
                watched = start_watch(&sender);
            }
        });
        receiver
    };
    BRIDGES.get_or_init(start).clone()
}

/// Watches the directory, and then reads all its files.
fn start_watch(sender: &watch::Sender<Bridges>) -> io::Result<Inotify> {
    fs::create_dir_all(DIRECTORY)?;
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
    let mask = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE;
    inotify.add_watch(DIRECTORY, mask)?;
    let mut bridges = Bridges::default();
    for entry in fs::read_dir(DIRECTORY)? {
        bridges.read_file(entry?.file_name())?;
    }
    sender.send_replace(bridges);
    Ok(inotify)
}

/// Reads each file after its change. Other files may be half written at that time. Returns if the
/// directory was removed or events were lost.
fn follow(inotify: &Inotify, sender: &watch::Sender<Bridges>) -> io::Result<()> {
    loop {
        for event in inotify.read_events()? {
            let Some(name) = event.name else { return Ok(()) };
            let mut read = Ok(());
            sender.send_modify(|bridges| read = bridges.read_file(name));
            read?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_networks_file_is_parsed() {
        let text = "10.89.0.1,fd00::1 192.0.2.53\nc1 10.89.0.2 fd00::2 db,c1\nc2 10.89.0.3  web\n";
        let bridge = parse(text, false).unwrap();
        assert_eq!(Vec::from_iter(bridge.servers.iter().map(IpAddr::is_ipv4)), [true, false]);
        assert!(bridge.containers.iter().eq(["c1", "c2"]));
        assert_eq!([parse("", false), parse("4711", false)], [None, None], "the PID file");
    }
}
