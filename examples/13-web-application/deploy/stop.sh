#!/bin/sh
# Stops the server if it runs, and waits until it has ended.
set -eu
. deploy/settings.sh
if [ -f "$RUN_DIR/pid" ] && ! flock --nonblock "$RUN_DIR/lock" true; then
    kill "$(cat "$RUN_DIR/pid")"
    flock "$RUN_DIR/lock" true
fi
