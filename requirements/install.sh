#!/bin/sh
# Usage: install.sh VENV ARGUMENT...
#
# Runs `pip install ARGUMENT...` for the Makefile. uv does that several times as fast, but reads
# none of pip's settings. So pip does the work if it is set to an index or a proxy, or if uv fails.
set -eu

bin=$1/bin
shift

# Python compiles a module at its first import, and most installed modules are never imported.
with_pip() { "$bin/python" -m pip install --quiet --disable-pip-version-check --no-compile "$@"; }

with_uv() {
  [ -x "$bin/uv" ] || with_pip --require-hashes --only-binary uv -r "${0%/*}/uv.txt" || return
  "$bin/uv" pip install --quiet --no-config --python "$bin/python" "$@"
}

settings=$("$bin/python" -m pip config list)
if ! printf '%s\n' "$settings" | grep -Eq '^[^=]*(index|proxy)'; then
  with_uv "$@" && exit
  echo "uv could not install the packages; trying pip" >&2
fi
with_pip "$@"
