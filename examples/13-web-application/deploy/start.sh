#!/bin/sh
# Starts the server in the background. It holds a lock while it runs, which the other scripts test.
set -eu
. deploy/settings.sh
sh deploy/stop.sh # a failed first deployment may have left a server
mkdir -p "$RUN_DIR"
cd "$APP_DIR"
exec 9>"$RUN_DIR/lock"
flock 9
setsid python3 deploy/with_secrets.py \
    python3 -m gunicorn --bind "$INSTANCE_ADDRESS:$INSTANCE_PORT" --threads 8 "$WSGI_APPLICATION" \
    >>"$RUN_DIR/log" 2>&1 </dev/null &
echo $! >"$RUN_DIR/pid"
