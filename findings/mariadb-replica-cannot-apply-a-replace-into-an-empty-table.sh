#!/usr/bin/env bash
# With unique_checks=0 and foreign_key_checks=0, a successful REPLACE into an empty table stops a MariaDB 10.11.19 replica.
#
# Expected: the replica applies the row events of REPLACE … (1, 1), (1, 2), and has the row (1, 2) like the primary. Seen:
# it stops with error 1032, because the update does not find the row that the event before it has written.
#
# Way out: leave unique_checks on.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
version=1:10.11.19-0+deb12u1 # Debian 12
apt-get download -qq {mariadb-server-core,mariadb-client-core,libmariadb3}=$version libaio1 libedit2 libnuma1 liburing2 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
export LD_LIBRARY_PATH=$(echo "$work"/root/{,usr/}lib/*-linux-gnu | tr ' ' :)
sql() { root/usr/bin/mariadb --no-defaults --socket="$work/$1.socket" --batch --skip-column-names -e "$2"; }
start() { # NAME OPTION…
  local options=(--no-defaults --user="$(id -un)" --basedir="$work/root/usr" --datadir="$work/$1")
  [ -d "$1" ] || root/usr/bin/mariadb-install-db "${options[@]}" --force --auth-root-authentication-method=normal >/dev/null
  root/usr/sbin/mariadbd "${options[@]}" --socket="$work/$1.socket" "${@:2}" 2>>"$1.log" &
  for _ in $(seq 300); do sql "$1" 'do 0' 2>/dev/null && return; sleep 0.2; done
  cat "$1.log" >&2
  exit 1
}
port=$((20000 + RANDOM % 10000))
start primary --server-id=1 --log-bin=binlog --binlog-format=row --bind-address=127.0.0.1 --port=$port
start replica --server-id=2 --log-bin=binlog --binlog-format=row --log-slave-updates --gtid-strict-mode --skip-networking
sql replica "change master to master_host='127.0.0.1', master_port=$port, master_user='root', master_use_gtid=slave_pos; start slave"
sql primary "create database shop; create table shop.t (id int primary key, v int);
  set unique_checks=0, foreign_key_checks=0; replace into shop.t values (1, 1), (1, 2)"
for _ in $(seq 300); do
  error=$(root/usr/bin/mariadb --no-defaults --socket="$work/replica.socket" -e 'show slave status\G' | sed -n 's/ *Last_SQL_Errno: //p')
  [ "$error" = 0 ] || break
  sleep 0.2
done
query="select count(*), max(v) from shop.t"
seen=$(echo primary $(sql primary "$query") replica $(sql replica "$query") error "$error")
echo "$seen"
if [ "$seen" != "primary 1 2 replica 0 NULL error 1032" ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
