// The benchmark's guest. bench-rust describes its requests.
package main

import (
	"encoding/binary"
	"errors"

	"lockstep.dev/lockstep"
)

func init() { lockstep.Register(lockstep.Machine{Apply: apply, Query: query}) }

func main() {}

func apply(ctx *lockstep.Context, request []byte) ([]byte, error) {
	if len(request) < 8 {
		return nil, errors.New("the request has no key")
	}
	key, count := string(request[:8]), uint64(1)
	if old, ok := ctx.Get(key); ok {
		count += binary.LittleEndian.Uint64(old)
	}
	binary.LittleEndian.PutUint64(request, count)
	ctx.Put(key, request)
	return request[:8], nil
}

func query(ctx *lockstep.Context, key []byte) ([]byte, error) {
	value, _ := ctx.Get(string(key))
	return value, nil
}
