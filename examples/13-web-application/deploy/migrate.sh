#!/bin/sh
# Updates the database's schema. Each instance runs this, so the command must skip what is done already.
set -eu
. deploy/settings.sh
cd "$APP_DIR"
exec python3 deploy/with_secrets.py sh -c "$MIGRATE_COMMAND"
