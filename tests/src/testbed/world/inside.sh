# A test host's init process, in the mount, PID and UTS namespaces where the engine and the agent
# run. It reaps orphans, such as the shims of a killed engine.
#
# Argument: the host's directory. When ready, prints its PID in the test's namespace.
set -u
dir=$1
# The /proc of the test's namespace is still mounted.
read -r pid _ </proc/self/stat

hostname "${dir##*/}" || exit
# Make all mounts shared, as systemd does, but not with the machine's mounts.
mapfile -t mounts </proc/self/mountinfo
for line in "${mounts[@]}"; do
  read -r _ _ _ _ point _ <<<"$line"
  # Another test may have just removed this mount.
  [[ $point == "$dir/host-run" ]] || mount --make-private "$point" 2>/dev/null
done
# Drop the private copies of the machine's mounts in /var/lib: runc would find them although hidden.
# Also drop those of other network namespaces, which would outlive their containers.
for ((i = ${#mounts[@]} - 1; i >= 0; i--)); do
  read -r _ _ _ _ point _ <<<"${mounts[i]}"
  case $point in
    /var/lib/* | /run/netns* | */host-run/docker/netns/*) umount --lazy "$point" 2>/dev/null ;;
  esac
done
mount --bind "$dir/var-lib" /var/lib || exit
mount --make-rshared / || exit
mount -t proc proc /proc || exit
# Paths that are hard-coded in the engine.
mkdir -p /etc/docker
mount --bind "$dir/host-run" /run || exit
mount --bind "$dir/docker/etc" /etc/docker || exit
[[ ! -d /usr/lib/docker/plugins ]] ||
  mount --bind "$dir/docker/plugins" /usr/lib/docker/plugins || exit

echo "$pid"
while read -r _; do :; done
