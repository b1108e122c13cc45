# Simulates a power failure. The host loses its processes, its in-memory files, and all kernel
# network state except the uplink. Its disk is kept.
#
# Arguments: the host's directory, the name of the uplink. Runs in the host's namespaces.
set -u
# shellcheck disable=SC2034 # The appended clear_network.sh reads `uplink`.
dir=$1 uplink=$2

# Kills every process but init and this script.
kill -KILL -1
for _ in {1..100}; do
  processes=(/proc/[0-9]*)
  ((${#processes[@]} <= 2)) && break
  sleep 0.1
done
((${#processes[@]} <= 2)) || exit

# The kernel frees a namespace some time after its last use. Until then, its tunnels would keep
# their VNIs and ports in the host's namespace.
for pin in $(findmnt --raw --noheadings --types nsfs --output TARGET); do
  [[ $pin == /run/* || $pin == "$dir"/host-run/* ]] || continue
  for kind in vxlan wireguard; do
    for link in $(nsenter --net="$pin" ip -o link show type $kind | cut -d : -f 2); do
      nsenter --net="$pin" ip link delete "${link%@*}" || exit
    done
  done
done

for _ in {1..100}; do
  mapfile -t mounts </proc/self/mountinfo
  left=
  for ((i = ${#mounts[@]} - 1; i >= 0; i--)); do
    read -r _ _ _ _ point _ <<<"${mounts[i]}"
    case $point in
      /run/* | /var/lib/docker/* | "$dir"/host-run/*) left=1 && umount --quiet --lazy "$point" ;;
    esac
  done
  [[ $left ]] || break
done
rm -rf --one-file-system /run/*
mkdir -p /run/{docker/plugins,containerd,lock,weft}
# The agent recognises a reboot by this ID.
umount /proc/sys/kernel/random/boot_id 2>/dev/null
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id || exit
