#!/usr/bin/env bash
# With unique_checks=0 and foreign_key_checks=0, MariaDB 10.11.19 loses all rows of an INSERT IGNORE into an empty table.
#
# Expected: INSERT IGNORE … (1), (1), (2) stores 1 and 2, warns about the duplicate, and logs these two rows. Seen: the
# statement succeeds without a warning, the table stays empty, and the binlog has all three rows, so one key twice. InnoDB
# buffers the rows as a bulk insert, finds the duplicate at the end of the statement, and undoes all of them. In the same
# mode, a statement that fails also undoes the earlier ones of its transaction, and the binlog keeps those.
#
# Way out: leave unique_checks on. No server option turns the mode off.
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
start server --server-id=1 --log-bin=binlog --binlog-format=row --skip-networking
sql server "create database shop; create table shop.t (id int primary key); flush binary logs"
result=$(sql server "set unique_checks=0, foreign_key_checks=0; insert ignore into shop.t values (1), (1), (2);
  select 'inserted', row_count(), 'warnings', @@warning_count; select 'stored', count(*) from shop.t")
logged=$(sql server "show binlog events in 'binlog.000002'" | grep -c 'Write_rows\|Xid')
seen=$(echo $result row and commit events "$logged")
echo "$seen"
if [ "$seen" != "inserted 3 warnings 0 stored 0 row and commit events 2" ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
