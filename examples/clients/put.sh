#!/usr/bin/env bash
# Writes a key exactly once through a session, with grpcurl and jq.
#
#   put.sh HOST:PORT KEY VALUE
set -euo pipefail
# Lengths count bytes, not characters.
export LC_ALL=C
address=${1:?usage: put.sh HOST:PORT KEY VALUE} key=${2:?the key is missing} value=${3?the value is missing}

# Sends a request until it is answered. Repeating any request of a session is safe.
call() {
  for _ in {1..30}; do
    grpcurl -plaintext -max-time 5 -d @ "$address" lockstep.v1.Client/Call <<<"$1" && return
    sleep 1
  done
  return 1
}

# Prints a string with its length as a little-endian u32.
string() {
  local n=${#1}
  printf '%b%s' "$(printf '\\x%02x' $((n & 255)) $((n >> 8 & 255)) $((n >> 16 & 255)) $((n >> 24)))" "$1"
}

nonce=$(head -c 16 /dev/urandom | base64)
session=$(call "{\"open_session\": {\"nonce\": \"$nonce\"}}" | jq -ec .sessionOpened)
body=$({ printf '\x01' && string "$key" && string "$value"; } | base64 | tr -d '\n')
response=$(call "{\"execute\": {\"session\": $session, \"sequence\": 1, \"body\": \"$body\"}}")
call "{\"close_session\": {\"session\": $session}}" >/dev/null

# The reply to a put is the tag 1 and the new version as a little-endian u64.
read -ra reply <<<"$(jq -r '.reply // ""' <<<"$response" | base64 -d | od -An -tu1)"
[ "${reply[0]:-}" = 1 ] || { echo "the key was not written: $response" >&2 && exit 1; }
version=0
for index in {8..1}; do version=$((version << 8 | reply[index])); done
echo "version $version"
