//! Writes `resolv.conf` for namespaces created with `ip netns add`. `ip netns exec` mounts the
//! files in /etc/netns/NAME over those in /etc.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use resolv_conf::{Config, ScopedIp};
use weft_agent_client::atomic_file;
use weft_collections::SortedSet;

use super::sockets::SERVER;

const NAMESPACES: &str = "/etc/netns";
const RESOLV: &str = "resolv.conf";

/// A `resolv.conf` that points to the resolver. The file is removed on drop.
#[derive(Debug)]
pub(super) struct ResolvConf {
    path: PathBuf,
    text: String,
}

impl ResolvConf {
    /// Writes the namespace's `resolv.conf`, unless the user has created that file. Write errors
    /// are ignored, because queries sent directly to the resolver's address still work.
    pub(super) fn write(netns: &str, socket: &Path) -> Option<Self> {
        Self::write_below(Path::new(NAMESPACES), Path::new("/etc"), netns, socket)
    }

    fn write_below(root: &Path, etc: &Path, netns: &str, socket: &Path) -> Option<Self> {
        let head = head(netns, socket);
        let text = format!("{head}{}", derive(&fs::read(etc.join(RESOLV)).unwrap_or_default()));
        let path = root.join(netns).join(RESOLV);
        fs::create_dir_all(path.parent()?).ok()?;
        match File::create_new(&path) {
            Ok(mut file) => file.write_all(text.as_bytes()).ok()?,
            // The file exists. Take it over only if an earlier resolver wrote it. Replace it
            // atomically, because programs may read it at any time.
            Err(_) => {
                let there = fs::read_to_string(&path).ok()?;
                if !there.starts_with(&head) {
                    return None;
                }
                if there != text {
                    atomic_file::write(&path, 0o666, text.as_bytes()).ok()?;
                }
            }
        }
        Some(Self { path, text })
    }

    /// Leaves the file on disk for the next resolver process, instead of removing it on drop.
    pub(super) fn leave(self) {
        std::mem::forget(self);
    }
}

impl Drop for ResolvConf {
    fn drop(&mut self) {
        if fs::read_to_string(&self.path).is_ok_and(|text| text == self.text) {
            remove(&self.path);
        }
    }
}

/// Removes the `resolv.conf` files that earlier resolvers with this handover socket wrote, except
/// those of the `served` namespaces.
pub(super) fn sweep(socket: &Path, served: &SortedSet<&str>) {
    for directory in fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let Ok(netns) = directory.file_name().into_string() else { continue };
        let path = directory.path().join(RESOLV);
        let is_ours =
            || fs::read_to_string(&path).is_ok_and(|t| t.starts_with(&head(&netns, socket)));
        if !served.contains(&*netns) && is_ours() {
            remove(&path);
        }
    }
}

/// Returns the host's search domains and options, with the resolver as the only name server.
fn derive(host: &[u8]) -> Config {
    // As in Docker, the default is `ndots:0`, so that `db` is tried as a container name before the
    // search domains are appended.
    let (mut config, _) =
        Config::parse_with_errors(&[b"options ndots:0\n".as_slice(), host].concat());
    config.nameservers = vec![ScopedIp::V4(SERVER)];
    config.sortlist.clear();
    config
}

/// Returns the header line that marks a file as Weft's.
fn head(netns: &str, socket: &Path) -> String {
    format!("# Weft's, as long as `{netns}` is on a network: {}\n", socket.display())
}

/// Removes a file, and its directory if that is then empty.
fn remove(path: &Path) {
    let _ = fs::remove_file(path);
    let _ = path.parent().map(fs::remove_dir);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_glibc_ignores_does_not_hide_the_hosts_settings() {
        let host = b"# Z\xfcrich\nunknown x\nsearch shop.example\noptions new edns0\n";
        let expected =
            "nameserver 127.0.0.11\nsearch shop.example\noptions ndots:0\noptions edns0\n";
        assert_eq!(derive(host).to_string(), expected);
        assert_eq!(derive(b"options ndots:1\n").ndots, 1);
    }

    #[test]
    fn file_is_removed_on_drop_and_user_files_are_kept() {
        let host = tempfile::tempdir().unwrap();
        let (etc, root) = (host.path().join("etc"), host.path().join("etc/netns"));
        fs::create_dir(&etc).unwrap();
        let said = "nameserver 9.9.9.9\nsearch shop.example\n# search x\noptions ndots:2\n";
        fs::write(etc.join(RESOLV), said).unwrap();
        let write = || ResolvConf::write_below(&root, &etc, "web", Path::new("/run/weft/dns.sock"));
        let there = || fs::read_to_string(root.join("web/resolv.conf"));
        let file = write().unwrap();
        let (_, body) =
            there().unwrap().split_once('\n').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
        assert_eq!(body, "nameserver 127.0.0.11\nsearch shop.example\noptions ndots:2\n");
        // A killed resolver's file is adopted without being rewritten.
        std::mem::forget(file);
        let written = || fs::metadata(root.join("web/resolv.conf")).unwrap().modified().unwrap();
        let before = written();
        let file = write().unwrap();
        assert_eq!(written(), before);
        drop(file);
        assert!(there().is_err() && !root.join("web").exists());
        fs::create_dir_all(root.join("web")).unwrap();
        fs::write(root.join("web/resolv.conf"), "nameserver 1.1.1.1\n").unwrap();
        assert!(write().is_none());
        assert_eq!(there().unwrap(), "nameserver 1.1.1.1\n");
    }
}
