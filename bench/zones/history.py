"""`python -m bench.zones.history DATA_DIR COUNT [--end-generation]`: adds restore points of an idle system to its backup.

The service `backup` must be stopped. With `--end-generation`, it continues with a full copy.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from sixfold.machine import clock as clocks
from sixfold_functions.backup import journal, restore, settings
from sixfold_functions.shared.root_key import root_key

UPLOADS = 16
PROGRESS_EVERY_POINTS = 5000


def add_points(data_dir: Path, count: int, *, ends_generation: bool) -> None:
    backup_settings = settings.read(data_dir)
    assert backup_settings is not None
    backup = restore.open_backup(backup_settings.url, lambda _: root_key.unseal_secret(data_dir))
    point, digest = backup.archive.read_point(backup.last_sequence)
    assert journal.resume(data_dir, digest) is not None
    last_sequence = point.sequence + count

    def encode_points() -> Iterator[tuple[int, bytes]]:
        nonlocal digest
        for sequence in range(point.sequence + 1, last_sequence + 1):
            idle_point = msgspec.structs.replace(point, sequence=sequence, previous=digest, packs=[], changes=[])
            data = backup.archive.encode(idle_point)
            digest = hashlib.sha256(data).digest()
            yield sequence, data

    with ThreadPoolExecutor(UPLOADS) as pool:
        results = pool.map(lambda stored: backup.archive.add_point(*stored), encode_points(), buffersize=4 * UPLOADS)
        for number, is_created in enumerate(results, 1):
            assert is_created
            if number % PROGRESS_EVERY_POINTS == 0:
                print(f"{number:,} of {count:,} restore points", file=sys.stderr, flush=True)

    if ends_generation:
        restore.continue_backup(backup._replace(last_sequence=last_sequence), data_dir, clocks.SystemClock())
    else:
        journal.append(data_dir, journal.JournalEntry(digest, False, {}, {}, last_sequence))


if __name__ == "__main__":
    add_points(Path(sys.argv[1]), int(sys.argv[2]), ends_generation="--end-generation" in sys.argv)
