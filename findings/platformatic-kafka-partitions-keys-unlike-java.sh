#!/usr/bin/env bash
# @platformatic/kafka 2.15.0 hashes keys with murmur2 as Java does, but puts about half of them into another partition.
#
# Expected: the same partition as Java's producer. Seen: it takes the hash as an unsigned number, where Java clears the
# highest bit. The results agree only if the number of partitions is a power of two.
#
# Way out: give the producer `partitioner: compatibilityPartitioner`.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$work" @platformatic/kafka@2.15.0 >/dev/null
cd "$work"
node --input-type=module - <<'JS'
import { compatibilityPartitioner, defaultPartitioner } from '@platformatic/kafka'
const keys = Array.from({ length: 1000 }, (_, number) => Buffer.from(`c${number}`))
const countMoved = (partitions) =>
  keys.filter((key) => defaultPartitioner({}, key) % partitions !== compatibilityPartitioner({}, key) % partitions).length
console.log(`of 1000 keys, ${countMoved(6)} differ with 6 partitions, and ${countMoved(8)} with 8`)
const isLikeJava = compatibilityPartitioner({}, Buffer.from('c12')) % 6 === 4
if (!isLikeJava || countMoved(6) < 400 || countMoved(8) > 0) {
  throw new Error('it selects other partitions now')
}
JS
