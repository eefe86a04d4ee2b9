#!/usr/bin/env bash
# Generates the package lockstep/v1 from client.proto. It needs protoc.
set -euo pipefail
cd "$(dirname "$0")"
proto=lockstep/v1/client.proto
options="paths=source_relative,M$proto=example.com/put/lockstep/v1"
protoc -I ../../../replica/wire/proto \
  --plugin="protoc-gen-go=$(go tool -n protoc-gen-go)" --go_out="$options:." \
  --plugin="protoc-gen-go-grpc=$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="$options:." "$proto"
