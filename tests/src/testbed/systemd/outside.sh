# Creates the namespaces in which systemd is a test host's init process. The test holds the other
# end of standard input. When that closes, however the test ended, this script removes everything.
#
# Arguments: the name of the cgroup, its hierarchy if the machine has several, the script to run
# inside, and that script's arguments.
set -u
group=$1 hierarchy=$2 inside=$3
shift 3

tree=/sys/fs/cgroup
[[ -e $tree/cgroup.controllers ]] || tree=$tree/$hierarchy
mkdir "$tree/$group" || exit

(
  echo "$BASHPID" >"$tree/$group/cgroup.procs" || exit
  exec unshare --pid --fork --kill-child --mount --cgroup --uts --ipc --propagation private \
    bash -c "$inside" world "$tree" "$@"
) </dev/null &
world=$!
# If the script inside fails, the test must see the end of its output.
exec >/dev/null
while read -r _; do :; done

kill -KILL "$world"
wait "$world" 2>/dev/null
for _ in {1..50}; do
  find "$tree/$group" -depth -type d -exec rmdir {} + 2>/dev/null
  [[ -e $tree/$group ]] || break
  sleep 0.1
done
