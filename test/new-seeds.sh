#!/usr/bin/env bash
# Runs the randomised tests with new seeds. Usage: new-seeds.sh ROUNDS [vitest's options]
set -euo pipefail
cd "$(dirname "$0")/.."

mapfile -t files < <(grep -rlE '/properties\.ts"|\bSEED\b.*/seeded\.ts"|/(network|block-store)\.contract\.ts"' --include='*.test.ts' --exclude=tidy.test.ts test)
for _ in $(seq "$1"); do
  export NEW_SEED=$((1 + RANDOM * 32768 + RANDOM))
  echo "NEW_SEED=$NEW_SEED"
  npx --no-install vitest run "${@:2}" "${files[@]}"
done
