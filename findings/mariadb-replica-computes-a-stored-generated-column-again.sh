#!/usr/bin/env bash
# A replica of MariaDB 11.8.9 computes a stored generated column again, in its own time zone.
#
# Expected: with binlog_format=row, the replica stores the value in the row event, as 10.11.19 does. Seen: a session with
# time_zone='+09:00' stores HOUR of a TIMESTAMP as 12. The replica of 11.8.9 stores 3 for the same instant, without an error
# or a warning. Both servers have the same default time zone.
#
# Way out: let no session change time_zone, or compute the column from a DATETIME.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
mirror=$(apt-get indextargets --no-release-info --format '$(COMPONENT) $(REPO_URI)' | sed -n 's|^main \(.*/debian\)/\?$|\1|p' | sed -n 1p)

unpack() { # RELEASE VERSION: with all libraries, so that it runs on any Debian
  local home=$work/$1 package
  mkdir -p "$home"/{lists,archives}/partial "$home/empty"
  touch "$home/status"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >"$home/sources.list"
  [ "$1" != bookworm ] || echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror-security $1-security main" >>"$home/sources.list"
  local apt=(apt-get -qq -o Dir::Etc::SourceList="$home/sources.list" -o Dir::Etc::SourceParts="$home/empty" -o Dir::Cache="$home"
    -o Dir::State::Lists="$home/lists" -o Dir::State::Status="$home/status" -o APT::Sandbox::User="$(id -un)")
  "${apt[@]}" update
  "${apt[@]}" install --download-only --no-install-recommends mariadb-{server,client}-core="$2" >/dev/null
  for package in "$home"/archives/*.deb; do dpkg-deb -x "$package" "$home/root"; done
}
run() { # PROGRAM ARGUMENT…
  local libraries loaders=("$root"/{,usr/}lib/*-linux-gnu/ld-linux*)
  libraries=$(echo "$root"/{,usr/}lib/*-linux-gnu | tr ' ' :)
  [ -e "${loaders[0]}" ] || loaders=("${loaders[@]:1}")
  exec "${loaders[0]}" --library-path "$libraries" "$root/usr/$1" --no-defaults "${@:2}"
}
sql() { (run bin/mariadb --socket="$root/$1.socket" --batch --skip-column-names -e "$2"); }
start() { # NAME OPTION…
  mkdir "$root/$1"
  (run sbin/mariadbd --user="$(id -un)" --basedir="$root/usr" --datadir="$root/$1" --socket="$root/$1.socket" \
    --skip-grant-tables --default-time-zone=+00:00 "${@:2}") 2>"$root/$1.log" &
  for _ in $(seq 600); do sql "$1" 'do 0' 2>/dev/null && return; sleep 0.2; done
  cat "$root/$1.log" >&2
  exit 1
}
check() { # RELEASE VERSION EXPECTED
  local root=$work/$1/root port=$((20000 + RANDOM % 10000)) seen query="select unix_timestamp(at), hour from shop.t"
  unpack "$1" "$2"
  start primary --server-id=1 --log-bin=binlog --binlog-format=row --bind-address=127.0.0.1 --port=$port
  start replica --server-id=2 --skip-networking
  sql replica "change master to master_host='127.0.0.1', master_port=$port, master_user='root', master_use_gtid=no; start slave"
  sql primary "create database shop; create table shop.t (id int primary key, at timestamp, hour int as (hour(at)) stored);
    set time_zone = '+09:00'; insert into shop.t (id, at) values (1, '2026-01-01 12:00:00')"
  sql replica "do master_pos_wait('binlog.000001', $(sql primary 'show master status' | cut -f2), 60)"
  seen=$(echo primary $(sql primary "$query") replica $(sql replica "$query"))
  echo "$2: $seen"
  if [ "$seen" != "$3" ]; then
    echo "it behaves differently now" >&2
    exit 1
  fi
}
check bookworm 1:10.11.19-0+deb12u1 "primary 1767236400 12 replica 1767236400 12"
check trixie 1:11.8.9+ds-0+deb13u1 "primary 1767236400 12 replica 1767236400 3"
