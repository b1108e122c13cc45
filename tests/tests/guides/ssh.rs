//! SSH between the machines, for guides whose commands must run unchanged.

use weft_tests::testbed::Machines;

/// Installs the programs of `scripts/runtimes ssh`, and starts a server that accepts root's key.
const INSTALL: &str = r#"
prefix=/var/cache/weft/runtimes/ssh
[ -d $prefix ] || { echo 'run `scripts/runtimes ssh` first' >&2; exit 1; }
ln -s $prefix/bin/{ssh,ssh-keygen,curl} /usr/bin
useradd --system sshd
mkdir -p /var/empty .ssh
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
ssh-keygen -q -t ed25519 -N '' -f /etc/host-key
printf '%s\n' 'StrictHostKeyChecking accept-new' 'LogLevel ERROR' >.ssh/config
printf '%s\n' 'HostKey /etc/host-key' 'PidFile none' 'SetEnv PATH=/usr/sbin:/usr/bin' >/etc/sshd
$prefix/bin/sshd -f /etc/sshd
"#;

/// Lets root on each of the first `count` machines log in on the others, by their names.
pub(crate) fn connect(machines: &Machines, count: usize) {
    let mut keys = String::new();
    for machine in 0..count {
        machines.sh(machine, INSTALL).done();
        keys += &machines.sh(machine, "cat .ssh/id_ed25519.pub").stdout;
    }
    let hosts = machines.testbed.hosts[..count].iter();
    let names: String = hosts.map(|host| format!("{} {}\n", host.address(), host.name)).collect();
    for machine in 0..count {
        machines.write(machine, "root/.ssh/authorized_keys", &keys);
        machines.write(machine, "etc/hosts", &format!("127.0.0.1 localhost\n{names}"));
    }
}
