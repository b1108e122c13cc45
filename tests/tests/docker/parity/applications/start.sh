#!/bin/sh
# start.sh NAME: the entry point of each container. The test shares the directory /stack with it.
set -eu
name=$1 shared=/stack/$1
exec >>"$shared.log" 2>&1
# This directory is writable, and empty at each start.
cd /dev/shm
hostname -i >"$shared.address"
sleep "$(cat "$shared.delay")"

redis() {
  set -- "$@" --unixsocket "$shared.sock" --protected-mode no --loglevel warning
  exec redis-server "$@"
}

run() {
  rm -f "$shared.sock"
  case $name in
    app | api | web)
      echo "$name" >index.html
      exec httpd -f -p 8080
      ;;
    nginx)
      cat >nginx.conf <<END
daemon off; master_process off; pid $PWD/nginx.pid; error_log stderr warn;
events {}
http {
  access_log off; proxy_connect_timeout 1s;
  $(for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path $PWD/$kind;"; done)
  server {
    listen unix:$shared.sock;
    $(for to in app api web; do echo "location /$to/ { proxy_pass http://$to:8080/; }"; done)
  }
}
END
      exec nginx -e stderr -c "$PWD/nginx.conf"
      ;;
    haproxy)
      cat >haproxy.cfg <<END
global
  maxconn 64
  nbthread 1
defaults
  mode http
  retries 0
  timeout connect 1s
  timeout client 5s
  timeout server 5s
frontend http
  bind $shared.sock
  use_backend %[path,field(2,/)]
$(for to in app api; do
        echo "backend $to"
        echo "  http-request set-path /"
        echo "  server $to $to:8080 check inter 500ms rise 1"
      done)
listen db
  mode tcp
  bind $shared-db.sock
  server db db:3306
END
      exec haproxy -db -f haproxy.cfg
      ;;
    db)
      exec mariadbd --no-defaults --datadir="$PWD" --tmpdir="$PWD" --socket="$PWD/db.sock" \
        --skip-grant-tables --innodb=off --default-storage-engine=myisam
      ;;
    redis) redis --save '' --repl-diskless-sync-delay 0 ;;
    replica) redis --save '' --replicaof redis 6379 ;;
    sentinel)
      # A single Sentinel cannot reach this quorum. The time of a failover would be arbitrary.
      printf 'sentinel %s\n' 'resolve-hostnames yes' 'monitor main redis 6379 2' \
        'down-after-milliseconds main 3000' >sentinel.conf
      redis "$PWD/sentinel.conf" --sentinel
      ;;
  esac
}

# Several of the programs exit if a name does not resolve yet.
trap 'kill $! && wait; exit' TERM
for _ in $(seq 600); do
  run &
  wait $! || sleep 0.2
done
