#!/usr/bin/env bash
# With binlog_format=ROW, MariaDB 10.11.19 logs an UPDATE as a statement if it changes no row but adds a history partition.
#
# Expected: in row format, an UPDATE that matches no row leaves nothing in the binlog. Seen: with PARTITION BY SYSTEM_TIME
# LIMIT … AUTO, the binlog has its text, without the user variable that it reads. So a replica can match other rows.
#
# Way out: Sixfold compares the tables that such a statement names (functions/sixfold_functions/mysql/comparison/ddl.py).
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
version=1:10.11.19-0+deb12u1 # Debian 12
apt-get download -qq {mariadb-server,mariadb-server-core,mariadb-client-core,libmariadb3}=$version libaio1 libedit2 libnuma1 liburing2 2>/dev/null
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
start server --skip-networking --log-bin=binlog --binlog-format=ROW --binlog-annotate-row-events=0 --server-id=1
sql server "create database shop; use shop;
  create table t (n int) with system versioning partition by system_time limit 1 auto;
  insert into t values (1); update t set n = 2;
  set @x = 1; update t set n = 3 where @x is null"
events=$(sql server "show binlog events" | cut -f 3,6)
tail -n 3 <<<"$events"
if ! grep -q '^Query.*where @x is null' <<<"$events" || grep -q '^User var' <<<"$events"; then
  echo "it behaves differently now" >&2
  exit 1
fi
