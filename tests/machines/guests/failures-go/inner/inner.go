// Package inner has the functions that fail.
package inner

import (
	"runtime"

	"lockstep.dev/lockstep"
)

var kept []byte

// Raise first lets the scheduler run, after which the WebAssembly stack has none of the callers.
func Raise(numbers []int) int {
	runtime.Gosched()
	return numbers[7]
}

func Spin(number int) int {
	for number != 0 {
		number |= 1
	}
	return number
}

func Write(ctx *lockstep.Context, bytes int) {
	ctx.Put(string(make([]byte, bytes)), nil)
}

func Read(ctx *lockstep.Context) {
	for key := string(make([]byte, 1<<20)); ; {
		ctx.Get(key)
	}
}

func Grow(bytes int) {
	kept = make([]byte, bytes)
}

func Recurse(depth int) int {
	return Recurse(depth+1) / depth
}

// Allocate spends most of its steps in the allocator and the garbage collector.
func Allocate() {
	for {
		kept = make([]byte, 100)
	}
}
