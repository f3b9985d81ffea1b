#!/usr/bin/env bash
# Runs a command with its temporary files in memory, if 8 GiB are free there and TMPDIR is not set.
#
# The tests create and delete many files, which takes far less time in memory. None of them needs a
# disk: power failures are simulated from the calls that sync.
set -eu

room=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 { print $4 }')
if [ -z "${TMPDIR:-}" ] && [ "${room:-0}" -gt $((8 << 20)) ] && [ -w /dev/shm ] &&
  ! grep -qs ' /dev/shm .*noexec' /proc/mounts; then
  TMPDIR=$(mktemp -d /dev/shm/XXXX)
  export TMPDIR
  trap 'rm -rf "$TMPDIR"' EXIT
  chmod 1777 "$TMPDIR" # PostgreSQL runs as another user
fi
"$@"
