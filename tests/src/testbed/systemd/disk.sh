# Boots another Debian release from a disk that survives the host's reboots. Of that release's
# services, only the Docker Engine is enabled, because the others would change the machine's kernel.
#
# Arguments: the cgroup tree, the release's root directory, the disk, the host's name,
# and the directories that it may read. Prints its PID in the test's namespace.
set -eu
release=$2 disk=$3 name=$4
shift 4
read -r pid _ </proc/self/stat
root=$disk/root

[[ -d $disk ]] || is_new=1
mkdir -p "$disk"/{root,upper,work,docker,containerd}
mount -t overlay -o "lowerdir=$release,upperdir=$disk/upper,workdir=$disk/work" overlay "$root"
cd "$root"
if [[ ${is_new:-} ]]; then
  rm -rf usr/lib/systemd/system/*.wants usr/lib/systemd/system-generators etc/systemd/system/*.wants
  mkdir -p etc/docker etc/systemd/system/multi-user.target.wants var/lib/{docker,containerd}
  ln -s /usr/lib/systemd/system/docker.service etc/systemd/system/multi-user.target.wants/
  # A tmpfs on /tmp would hide the shared directories of a checkout in /tmp.
  ln -s /dev/null etc/systemd/system/tmp.mount
  echo '{"init": true, "exec-opts": ["native.cgroupdriver=cgroupfs"]}' >etc/docker/daemon.json
  # No DNS server listens there, so the engine's registry lookups fail immediately.
  rm -f etc/resolv.conf
  echo 'nameserver 127.0.0.1' >etc/resolv.conf
  echo "127.0.0.1 localhost $name" >etc/hosts
  echo "$name" >etc/hostname
  tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
fi
# The engine's overlay file systems cannot be stacked on this one.
for store in docker containerd; do mount --bind "$disk/$store" "var/lib/$store"; done
for shared; do
  mkdir -p ".$shared"
  mount --bind -o ro "$shared" ".$shared"
done
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
# The agent recognises a reboot by this ID. The first boot keeps the kernel's, because an agent in a
# managed plugin has its own /proc, and its successor must see the same ID.
if [[ ! ${is_new:-} ]]; then
  cat /proc/sys/kernel/random/uuid >run/boot_id
  mount --bind run/boot_id proc/sys/kernel/random/boot_id
fi
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
# VPNs need /dev/net/tun, wg-quick needs /dev/fd, and units with `PrivateDevices` need the rest.
mkdir dev/{net,pts,shm}
cp -a /dev/net/tun dev/net/
ln -s /proc/self/fd dev/fd
ln -s pts/ptmx dev/ptmx
hostname "$name"
pivot_root . mnt
cd /
export PATH=/usr/sbin:/usr/bin
hash -r
umount --lazy /mnt
mount --make-rshared /

echo "$pid"
exec env -i container=weft SYSTEMD_LOG_TARGET=null /usr/lib/systemd/systemd \
  --unit=multi-user.target --show-status=no >&2
