// Fails in each way that has a stack. failures-rust describes the requests.
package main

import (
	"strconv"
	"strings"

	"failures-machine/inner"
	"lockstep.dev/lockstep"
)

func init() { lockstep.Register(lockstep.Machine{Apply: apply, Query: apply}) }

func main() {}

func apply(ctx *lockstep.Context, request []byte) ([]byte, error) {
	return []byte(strconv.Itoa(outer(ctx, strings.Trim(string(request), `"`)))), nil
}

func outer(ctx *lockstep.Context, way string) int {
	switch way {
	case "raise":
		return inner.Raise(nil)
	case "spin":
		return inner.Spin(len(way))
	case "key":
		inner.Write(ctx, 1<<20)
	case "read":
		inner.Read(ctx)
	case "grow":
		inner.Grow(1 << 30)
	case "recurse":
		return inner.Recurse(1)
	case "allocate":
		inner.Allocate()
	case "goroutine":
		result := make(chan int)
		go func() { result <- inner.Spin(len(way)) }()
		return <-result
	}
	return 0
}
