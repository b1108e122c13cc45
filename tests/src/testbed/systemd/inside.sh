# Executes systemd as a test host's init process. All writes stay in memory, and systemd sees only
# the given units and the targets that they name.
#
# Arguments: the cgroup tree, the unit directory, and the program to install. Without a program,
# packages can be installed as on a new machine. Prints its PID in the test's namespace.
set -eu
tree=$1 units=$2 program=${3:-}
read -r pid _ </proc/self/stat

mount -t proc proc /proc
# In this cgroup namespace, systemd is at the root of the tree. Hide the machine's tree first,
# because the kernel refuses to mount cgroup2 directly on itself.
mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
case $tree in
  */systemd)
    mkdir /sys/fs/cgroup/systemd
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
    ;;
  *) mount -t cgroup2 cgroup2 /sys/fs/cgroup ;;
esac
mount -t tmpfs -o mode=755 tmpfs /run
# The agent recognises a reboot by this ID.
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
if [[ $program ]]; then
  mount -t tmpfs -o mode=755 tmpfs /var/lib
  mkdir /run/bin
  cp "$program" /run/bin/weft
  mount --bind /run/bin /usr/local/bin
else
  for place in /etc /opt /usr /var; do
    mkdir -p "/run/written$place" "/run/work$place"
    mount -t overlay -o "lowerdir=$place,upperdir=/run/written$place,workdir=/run/work$place" overlay "$place"
  done
  # Hide the machine's services, and allow packages to start theirs.
  for place in /etc/systemd/system /usr/lib/systemd/system /usr/lib/systemd/system-generators; do
    mount -t tmpfs -o mode=755 tmpfs "$place"
  done
  rm -f /usr/sbin/policy-rc.d
  # Skip the indexing of manual pages.
  rm -f /var/lib/man-db/auto-update
  # The trailing colon appends the default unit directories.
  units=$units:
fi

echo "$pid"
exec env -i PATH="$PATH" container=weft SYSTEMD_UNIT_PATH="$units" SYSTEMD_LOG_TARGET=console \
  /lib/systemd/systemd --system --unit=multi-user.target --show-status=no \
  --default-standard-output=inherit --default-standard-error=inherit >&2
