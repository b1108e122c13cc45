# Gives a test host the programs of another release. As in a real upgrade, running processes keep
# their old programs.
#
# Arguments: the release's root directory, and a directory of programs that replace the release's,
# or an empty string. Neither is modified. Runs in the host's namespaces.
set -eu
root=$1 binaries=$2

for part in etc/ld.so.cache etc/alternatives usr; do
  mount --bind "$root/$part" "/$part"
done
for part in etc/ld.so.cache etc/alternatives usr; do
  mount -o remount,bind,ro "/$part"
done
[[ $binaries ]] || exit 0
for place in /usr/bin /usr/sbin /usr/libexec/docker; do
  [[ ! -d $place ]] || mount -t overlay -o "ro,lowerdir=$binaries:$place" overlay "$place"
done
