# Gives a test host the programs of another release. As in a real upgrade, running processes keep
# their old programs.
#
# Argument: the release's root directory, which is not modified. Runs in the host's namespaces.
set -eu
root=$1

for part in etc/ld.so.cache etc/alternatives usr; do
  mount --bind "$root/$part" "/$part"
done
for part in etc/ld.so.cache etc/alternatives usr; do
  mount -o remount,bind,ro "/$part"
done
