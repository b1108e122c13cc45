# shellcheck shell=bash
# Shared functions, sourced by the scripts of the test environment.
#
# All operations use the engine in DOCKER_HOST, which may be the local engine, a temporary one
# (scripts/engine) or a remote one.
set -euo pipefail

COMPOSE_DIRECTORY=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export COMPOSE_PROJECT_NAME=${COMPOSE_PROJECT_NAME:-weft}
export WEFT_IMAGE=${WEFT_IMAGE:-weft:latest}
export WEFT_NODE_IMAGE=${WEFT_NODE_IMAGE:-weft-node:latest}
export WEFT_BUSYBOX_IMAGE=${WEFT_BUSYBOX_IMAGE:-weft-busybox:latest}
export WEFT_COMPOSE_RUN=${WEFT_COMPOSE_RUN:-/run/weft-compose}
# The timeout of every wait, in seconds. Deliberately generous.
readonly PATIENCE=60
# The Weft network of the workloads.
readonly NETWORK=blue

say() { printf '%s\n' "$*" >&2; }

die() {
  say "compose: $1"
  say "hint: $2"
  exit 1
}

# Exits with a hint if the Docker Engine is unreachable.
need_engine() {
  docker version >/dev/null 2>&1 ||
    die "cannot connect to the Docker Engine at \`${DOCKER_HOST:-unix:///var/run/docker.sock}\`" \
      'start Docker, set DOCKER_HOST, or use a temporary engine: `scripts/engine make compose`'
}

# Succeeds if the user selected no engine, and this host has no shared mount for the run directories.
lacks_shared_mount() {
  local context path=$WEFT_COMPOSE_RUN
  [[ -z ${DOCKER_HOST:-} ]] || return 1
  context=$(docker context inspect --format '{{.Name}}' 2>/dev/null) || context=default
  [[ $context == default ]] || return 1
  until [[ -e $path ]]; do path=$(dirname "$path"); done
  [[ $(findmnt --noheadings --output PROPAGATION --target "$path") != *shared* ]]
}

# Runs Compose 1 or 2, whichever is installed.
compose() {
  local program=(docker-compose)
  command -v docker-compose >/dev/null || program=(docker compose)
  "${program[@]}" --file "$COMPOSE_DIRECTORY/docker-compose.yml" "$@"
}

# run_directories LETTER...: creates the nodes' run directories on the engine's host. `docker run
# --volume` creates missing directories; Compose 2.40 does not for shared mounts.
run_directories() {
  local letter volumes=()
  for letter in "$@"; do volumes+=(--volume "$WEFT_COMPOSE_RUN/$letter:/$letter"); done
  docker run --rm --network none --cap-drop ALL "${volumes[@]}" "$WEFT_BUSYBOX_IMAGE" true
}

# container SERVICE: prints the id of the service's container.
container() {
  docker ps --all --quiet --no-trunc \
    --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" \
    --filter "label=com.docker.compose.service=$1"
}

# weft_on LETTER ARGUMENT...: runs `weft` on a node.
weft_on() {
  local id
  id=$(container "node-$1")
  docker exec --interactive "$id" weft "${@:2}"
}

# members LETTER STATE: prints the number of members that a node reports in STATE.
members() {
  weft_on "$1" members --json |
    python3 -c 'import json,sys; print(sum(m["state"] == sys.argv[1] for m in json.load(sys.stdin)))' "$2"
}

# field KEY...: prints the value at this path of the JSON on standard input.
field() {
  python3 -c 'import functools,json,sys; print(functools.reduce(dict.__getitem__, sys.argv[1:], json.load(sys.stdin)))' "$@"
}

# sees LETTER COUNT STATE: succeeds if a node reports COUNT members in STATE.
sees() { [[ $(members "$1" "$3" 2>/dev/null) == "$2" ]]; }

# eventually DESCRIPTION COMMAND...: retries the command until it succeeds or times out.
eventually() {
  local what=$1 end=$((SECONDS + PATIENCE))
  shift
  until "$@"; do
    if ((SECONDS >= end)); then
      say "compose: timed out after $PATIENCE s waiting until: $what"
      return 1
    fi
    sleep 0.2
  done
}

# all_alive: waits until each node sees three live members.
all_alive() {
  local letter
  for letter in a b c; do
    eventually "node-$letter sees three live members" sees "$letter" 3 alive
  done
}

# attach LETTER SERVICE [NETWORK]: attaches a workload by its PID, on INTERFACE if that is set.
attach() {
  local id pid
  id=$(container "$2")
  pid=$(docker inspect --format '{{.State.Pid}}' "$id")
  weft_on "$1" attach "${3:-$NETWORK}" --pid "$pid" --name "$2" --ifname "${INTERFACE:-eth0}" >/dev/null
}

# address SERVICE: prints the address of a workload, on INTERFACE if that is set.
address() {
  local id
  id=$(container "$1")
  docker exec "$id" ip -4 -o address show dev "${INTERFACE:-eth0}" | awk '{ sub("/.*", "", $4); print $4 }'
}

# answered FROM ADDRESS...: prints how many of the addresses reply to a ping from workload FROM.
answered() {
  local id
  id=$(container "$1")
  docker exec "$id" sh -c 'for to; do ping -q -c 1 -W 2 "$to" >/dev/null && echo; done; :' \
    sh "${@:2}" | wc -l
}

# pairs SERVICE...: pings between all pairs of workloads, and prints how many reply.
pairs() {
  local from to asked=0 answers=0
  local -A addresses=()
  for to in "$@"; do addresses[$to]=$(address "$to"); done
  for from in "$@"; do
    local others=()
    for to in "$@"; do
      [[ $from == "$to" ]] || others+=("${addresses[$to]}")
    done
    asked=$((asked + ${#others[@]}))
    answers=$((answers + $(answered "$from" "${others[@]}")))
  done
  printf '%s of %s answer\n' "$answers" "$asked"
  ((asked == answers))
}

# ping_begin FROM TO: starts a background ping at ten packets per second.
ping_begin() {
  local id to
  id=$(container "$1")
  to=$(address "$2")
  docker exec --detach "$id" \
    sh -c "echo \$\$ >/tmp/ping-$2.pid; exec ping -i 0.1 $to >/tmp/ping-$2 2>&1"
}

# ping_end FROM TO: stops the ping, prints the packet loss, and succeeds if there was none.
ping_end() {
  local id
  id=$(container "$1")
  # Compute the loss from the replies, because one packet may be in flight when the ping stops.
  docker exec "$id" sh -c "
    pid=\$(cat /tmp/ping-$2.pid)
    kill -INT \$pid; while [ -d /proc/\$pid ]; do usleep 10000; done
    cat /tmp/ping-$2" |
    awk '
      match($0, /seq=[0-9]+/) {
        replies++
        number = substr($0, RSTART + 4, RLENGTH - 4) + 0
        if (number > last) last = number
      }
      / packets transmitted/ { sent = $1 }
      END {
        lost = sent - replies
        if (sent == last + 2) lost--
        printf "%d of %d lost\n", lost, sent
        exit !(replies > 0 && lost == 0)
      }'
}

# step DESCRIPTION COMMAND...: runs a scenario step and prints a tab-separated line for the report:
# scenario, step, outcome, milliseconds, detail (the command's last line of output).
step() {
  local what=$1 outcome=ok detail start end
  shift
  start=$(date +%s%3N)
  detail=$("$@" | tail -n 1) || outcome=FAIL
  end=$(date +%s%3N)
  printf '%s\t%s\t%s\t%s\t%s\n' "$(basename "$0")" "$what" "$outcome" "$((end - start))" "$detail"
  [[ $outcome == ok ]] || FAILED=1
}
# shellcheck disable=SC2034 # Each scenario exits with it.
FAILED=0
