# Creates the PID and mount namespaces of a test host with Docker, and cleans up afterwards. The
# test holds the other end of standard input. When that closes, however the test ended, the host's
# init process exits, the kernel kills its other processes, and this script removes the rest.
#
# Arguments: the host's directory, the name of its cgroups, the script to run inside.
set -u
dir=$1 group=$2 inside=$3

mkdir -p "$dir"/host-run/{docker/plugins,containerd,lock,weft} "$dir"/docker/{etc,plugins} "$dir/var-lib"
# Share the host's /run, so that the test can see the agent's pins from outside.
mount --bind "$dir/host-run" "$dir/host-run"
mount --make-private "$dir/host-run"
mount --make-shared "$dir/host-run"

unshare --mount --propagation unchanged --uts --pid --fork --kill-child \
  bash -c "$inside" world "$dir"

for _ in {1..100}; do
  mapfile -t mounts </proc/self/mountinfo
  left=
  for ((i = ${#mounts[@]} - 1; i >= 0; i--)); do
    read -r _ _ _ _ point _ <<<"${mounts[i]}"
    [[ $point == "$dir"/* ]] && left=1 && umount --lazy "$point"
  done
  [[ $left ]] || break
done
# A plugin's cgroup is named after its id, as is its directory in the engine. Without plugins, the
# glob must expand to nothing: a literal `*` would match every cgroup.
shopt -s nullglob
groups=(-path "*/$group*")
for plugin in "$dir"/var-lib/docker/plugins/*/config.json; do
  plugin=${plugin%/*}
  groups+=(-o -path "*/${plugin##*/}*")
done
# A cgroup stays busy briefly after its last process exits.
for _ in {1..50}; do
  find /sys/fs/cgroup -depth -type d \( "${groups[@]}" \) -exec rmdir {} + 2>/dev/null
  [[ $(find /sys/fs/cgroup -type d \( "${groups[@]}" \) -print -quit) ]] || break
  sleep 0.1
done
rm -rf --one-file-system "$dir"
# The last host also removes the testbed's directory.
compgen -G "${dir%/*}/h*" >/dev/null || rm -rf --one-file-system "${dir%/*}"
