#!/usr/bin/env bash
# With --init-rpl-role=SLAVE, the crash recovery of MariaDB 10.11.19 can remove transactions and keep their GTIDs.
#
# Two commits wait for a semi-synchronous acknowledgement when the server is killed: an insert, and behind it a transaction
# that has an XID in the binlog but changed no row. Expected: recovery truncates the binlog, rolls the insert back, and
# gtid_binlog_pos returns to 0-1-3. Seen: the row and the events are gone, but the position is 0-1-5. As a replica, this
# server would skip both transactions without an error.
#
# Way out: compare the position with the GTID in the log line "Successfully truncated binlog file".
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
options=(--server-id=1 --log-bin=binlog --binlog-format=statement --init-rpl-role=SLAVE --skip-networking
  --rpl-semi-sync-master-wait-point=AFTER_SYNC --rpl-semi-sync-master-timeout=1000000)
start server "${options[@]}"
pid=$!
sql server "create database shop; create table shop.t (id int primary key, n int); insert into shop.t values (1, 1);
  set global rpl_semi_sync_master_enabled=1"
commit() { # STATEMENT: returns when the binlog has it
  local size=$(stat -c %s server/binlog.000001)
  sql server "set autocommit=0; $1; commit" 2>/dev/null &
  for _ in $(seq 300); do [ "$(stat -c %s server/binlog.000001)" = "$size" ] || return 0; sleep 0.1; done
  exit 1
}
commit "insert into shop.t values (2, 2)"
commit "insert into shop.t select 1, 0 from (select 1) as one on duplicate key update shop.t.n = shop.t.n + 0"
kill -9 "$pid"
wait 2>/dev/null
start server "${options[@]}"
seen=$(echo $(sql server "select 'rows', count(*), 'position', @@gtid_binlog_pos from shop.t") "$(grep -o 'starting from GTID.*' server.log)")
echo "$seen"
if [ "$seen" != "rows 1 position 0-1-5 starting from GTID 0-1-4" ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
