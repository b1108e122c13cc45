//! Real programs that use multicast for discovery: keepalived, Avahi and a JGroups cluster.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Sandbox, Testbed, addresses, eventually_within};

/// The timeout for the tests' waits. VRRP and JGroups take seconds to converge.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A program that runs in a container's network namespace, with a private `/run`.
struct Program {
    child: Child,
    files: TempDir,
}

impl Program {
    /// Starts a shell command. `$CONFIG` is the path of a file with `configuration`, and `/run/own`
    /// is a bind mount of the directory that `path` returns.
    fn start(at: &Sandbox, configuration: &str, command: &str) -> Self {
        let files = tempfile::tempdir().expect("a directory");
        let config = files.path().join("config");
        fs::write(&config, configuration).expect("a configuration");
        let prepare = "mount -t tmpfs none /run; mkdir /run/own; mount --bind $FILES /run/own";
        let child = Command::new("nsenter")
            .arg(format!("--net={}", at.text()))
            .args(["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .args(["sh", "-ec", &format!("{prepare}; {command}")])
            .env("CONFIG", &config)
            .env("FILES", files.path())
            .stdin(Stdio::piped())
            .stdout(fs::File::create(files.path().join("out")).expect("a file"))
            .stderr(fs::File::create(files.path().join("err")).expect("a file"))
            .spawn()
            .expect("it starts");
        Self { child, files }
    }

    fn path(&self) -> &Path {
        self.files.path()
    }

    /// The program's stdout and stderr so far.
    fn printed(&self) -> String {
        ["out", "err"]
            .map(|file| fs::read_to_string(self.path().join(file)).unwrap_or_default())
            .concat()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.printed());
        }
        // `drop` cannot return an error.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Creates a multicast network with one container on each of two hosts. Returns their sandboxes and
/// addresses.
async fn pair(testbed: &Testbed) -> [(Sandbox, IpAddr); 2] {
    let of = "--subnet=10.7.0.0/24 --ip-range=10.7.0.0/25 --multicast";
    let create: Vec<&str> =
        ["network", "create", "blue"].into_iter().chain(of.split(' ')).collect();
    testbed.hosts[0].weft(&create).done();
    let (near, here) = testbed.attach(0, "blue", "near").await;
    let (far, there) = testbed.attach(1, "blue", "far").await;
    [(near, addresses(&here)[0]), (far, addresses(&there)[0])]
}

#[tokio::test(flavor = "multi_thread")]
async fn keepalived_moves_an_address_between_hosts() {
    let testbed = Testbed::cluster(2).await;
    let [(near, _), (far, _)] = pair(&testbed).await;
    let (client, _) = testbed.attach(0, "blue", "client").await;
    let moving: IpAddr = [10, 7, 0, 200].into();
    let keepalived = |at, priority: u8| {
        let configuration = format!(
            "vrrp_instance moving {{\n  interface eth0\n  state BACKUP\n  virtual_router_id 51\n  \
             priority {priority}\n  advert_int 1\n  virtual_ipaddress {{ {moving}/24 }}\n}}\n"
        );
        let command = "exec keepalived --dont-fork --log-console --vrrp --use-file $CONFIG";
        Program::start(at, &configuration, command)
    };
    // Detect which container has the floating address: a socket can bind only to a local address.
    let has_it = |at: &Sandbox| {
        run_in(at.namespace(), || UdpSocket::bind((moving, 0)).is_ok()).expect("a namespace")
    };
    let first = keepalived(&near, 200);
    let second = keepalived(&far, 100);
    let taken = async || has_it(&near).then_some(());
    eventually_within(TIMEOUT, "an address at the first", taken).await;
    client.reaches(&[moving]).await;
    // Give the second keepalived time to take the address too, as it would if it did not receive
    // the first one's VRRP multicasts.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(has_it(&near) && !has_it(&far), "{}", second.printed());
    drop(first);
    let taken = async || has_it(&far).then_some(());
    eventually_within(TIMEOUT, "an address at the second", taken).await;
    // The first keepalived was killed and did not remove the floating address, so delete its
    // container.
    near.vanish();
    client.reaches(&[moving]).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn avahi_resolves_names_on_other_hosts() {
        let testbed = Testbed::cluster(2).await;
        let [(near, _), (far, there)] = pair(&testbed).await;
        let avahi = |at, name: &str| {
            let configuration = format!(
                "[server]\nhost-name={name}\nuse-ipv6=no\nallow-interfaces=eth0\nenable-dbus=no\n"
            );
            let command = "ln -s own /run/avahi-daemon; \
                           exec avahi-daemon --no-drop-root --no-chroot --file $CONFIG";
            Program::start(at, &configuration, command)
        };
        let (here, _there) = (avahi(&near, "near"), avahi(&far, "far"));
        let look = async || {
            let mut socket = UnixStream::connect(here.path().join("socket")).ok()?;
            socket.write_all(b"RESOLVE-HOSTNAME-IPV4 far.local\n").ok()?;
            let mut answer = String::new();
            BufReader::new(socket).read_line(&mut answer).ok()?;
            answer.contains(&there.to_string()).then_some(())
        };
        eventually_within(TIMEOUT, "an answer from the other host", look).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn jgroups_members_form_a_cluster() {
        let testbed = Testbed::cluster(2).await;
        let members = pair(&testbed).await;
        let start = |(at, address): &(Sandbox, IpAddr)| {
            let command = format!(
                "exec java -Djava.net.preferIPv4Stack=true -Djgroups.bind_addr={address} \
                 -cp /usr/share/java/jgroups.jar:/usr/share/java/commons-logging.jar \
                 org.jgroups.demos.QuoteServer"
            );
            Program::start(at, "", &command)
        };
        // JGroups prints its member count and members in a line such as `Accepted view (2[a, b])`.
        let sees = async |program: &Program, members: &str| {
            let view = format!("view ({members}[");
            let look = async || program.printed().contains(&view).then_some(());
            eventually_within(TIMEOUT, &format!("a view of {members}"), look).await;
        };
        let first = start(&members[0]);
        sees(&first, "1").await;
        let second = start(&members[1]);
        for program in [&first, &second] {
            sees(program, "2").await;
        }
    }
}
