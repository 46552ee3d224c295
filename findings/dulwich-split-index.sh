#!/usr/bin/env bash
# dulwich 1.2.22: a valid split index (git-update-index(1), `--split-index`) is reported as corrupt.
#
# Guess: it reads the index, or raises an error that names the unsupported extension `link`.
# Seen: it takes the start of that extension for the file's checksum, and raises ChecksumMismatch. Git reads the index.
#
# Output:
#   whole: [b'app.py']
#   split: ChecksumMismatch
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check dulwich==1.2.22
git init --quiet "$work/project"
cd "$work/project"
touch app.py
git add app.py
read_index() {
  "$work/venv/bin/python" - "$1" <<'PY'
import sys

from dulwich.repo import Repo

try:
    print(f"{sys.argv[1]}: {list(Repo('.').open_index())}")
except Exception as error:
    print(f"{sys.argv[1]}: {type(error).__name__}")
PY
}
read_index whole >"$work/seen"
git update-index --split-index
test "$(git ls-files)" = app.py
read_index split >>"$work/seen"
cat "$work/seen"
diff "$work/seen" - <<'EXPECTED'
whole: [b'app.py']
split: ChecksumMismatch
EXPECTED
