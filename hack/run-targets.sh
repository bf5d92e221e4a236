#!/usr/bin/env bash
# Runs each make target, also after one has failed. Prints their results and times, and fails if any has.
set -uo pipefail
trap 'exit 130' INT

summary=()
status=0
for target in "$@"; do
  echo "== make $target"
  started=$SECONDS
  result=passed
  make --no-print-directory "$target" || { result=FAILED; status=1; }
  summary+=("$(printf '%-18s %s %5d s' "$target" "$result" $((SECONDS - started)))")
done
printf '%s\n' "== summary" "${summary[@]}"
exit "$status"
