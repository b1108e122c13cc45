# Creates the public images of the Compose guide. The machines have no registry, so these images
# start the programs of `scripts/runtimes shop`, which an override file mounts in each container.
set -e
prefix=/var/cache/weft/runtimes/shop
[ -d $prefix ] || { echo 'run `scripts/runtimes shop` first' >&2; exit 1; }

mkdir -p /srv/shop /etc/cron.d
{
  echo services:
  for service in proxy app db cache backup; do
    echo "  $service: {volumes: ['/usr:/usr:ro', '$prefix:$prefix:ro']}"
  done
} >/srv/shop/compose.override.yml

cp -a /image /shop-image
cd /shop-image
chmod 1777 tmp
mkdir -p etc/nginx opt var/lib/postgresql/data
printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/:/bin/sh >etc/passwd
printf '%s\n' root:x:0: postgres:x:999: >etc/group
cat >etc/nginx/nginx.conf <<'END'
user postgres;
pid /tmp/nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path /tmp/body;
    proxy_temp_path /tmp/proxy;
    fastcgi_temp_path /tmp/fastcgi;
    uwsgi_temp_path /tmp/uwsgi;
    scgi_temp_path /tmp/scgi;
    include /etc/nginx/conf.d/*.conf;
}
END
cat >opt/nginx <<END
#!/bin/sh
exec $prefix/sbin/nginx -e stderr -c /etc/nginx/nginx.conf "\$@"
END
# The mounted Python already has the packages.
echo '#!/bin/sh' >opt/pip
cat >opt/start-postgres <<'END'
#!/bin/sh -e
export PGDATA=/var/lib/postgresql/data
as_postgres='/usr/bin/setpriv --reuid 999 --regid 999 --clear-groups'
if [ ! -e $PGDATA/PG_VERSION ]; then
  chown postgres: $PGDATA
  echo "$POSTGRES_PASSWORD" >/tmp/password
  $as_postgres initdb --no-sync --auth-local trust --auth-host scram-sha-256 --pwfile /tmp/password
  echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
fi
exec $as_postgres postgres -c 'listen_addresses=*'
END
chmod +x opt/*

# image NAME STOP-SIGNAL COMMAND
image() {
  tar -c . | docker import --change "ENV PATH=/opt:/bin:$prefix/bin" --change "STOPSIGNAL $2" \
    --change "CMD $3" - "$1"
}
image nginx:1.28 SIGQUIT '["nginx", "-g", "daemon off;"]'
image postgres:17 SIGINT '["start-postgres"]'
image redis:8 SIGTERM '["redis-server", "--protected-mode", "no"]'
image python:3.12-slim SIGTERM '["python"]'
