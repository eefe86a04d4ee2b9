package lockstep

// This file makes the goroutines and the runtime timers of a call finish inside it, or fail it.

import (
	"runtime"
	"time"
	"unsafe"
)

const (
	// firstJump is 146 years, and nextJump is 4. All jumps together must not overflow the clock.
	firstJump, nextJump = 1 << 62, 1 << 57
	jumpsMax            = 16
	// nap is five hours. It leaves room for jumpsMax of them in each call of a full block.
	nap, napsMax = 1 << 44, 1 << 16
)

// pollOneoff only adds the timeout of its subscription to the monotonic clock of the WASI stub.
//
//go:wasmimport wasi_snapshot_preview1 poll_oneoff
func pollOneoff(subscription, events unsafe.Pointer, count uint32, eventCount unsafe.Pointer) uint32

var (
	subscription [6]int64
	counts       = make(chan int)
	// residents counts the goroutines at the start of the call: its own, and those that init functions started.
	residents int
	// naps counts those of all calls. The next call jumps past them, to reach a resident that went to sleep there.
	naps int64
)

// runGoroutines returns the number of goroutines once all others have ended or are blocked.
func runGoroutines() int {
	if runtime.NumGoroutine() > 1 {
		// The clock advances only when no goroutine can run.
		time.Sleep(1)
	}
	return runtime.NumGoroutine()
}

// settle ends the call's work and its context. It traps if work remains, which also discards the instance.
func settle(ctx *Context) {
	requireFinished()
	ctx.End(func(string) {
		abortUnfinished("time.AfterFunc or a sleeping worker cannot use the context later; call ctx.SetTimer instead")
	})
	expireTimers()
	requireIdleWorkers()
	ctx.End(hostAbort)
}

// expireTimers fires the runtime's timers, which would otherwise fire in a later call that sleeps. The runtime cannot
// list them, and many are harmless, such as that of context.WithTimeout. So the clock jumps ahead and then returns.
func expireTimers() {
	var total int64
	jump := firstJump + min(naps, napsMax)*nap
	for range jumpsMax {
		before := runtime.NumGoroutine()
		// On WebAssembly, goroutines run in the order of their creation. This one thus sees those that timers start.
		go func() { counts <- runtime.NumGoroutine() - 1 }()
		moveClock(jump)
		total, jump = total+jump, nextJump
		fired := <-counts > before
		requireFinished()
		if !fired {
			moveClock(-total - wakeResidents())
			return
		}
	}
	abortUnfinished("time.AfterFunc keeps setting timers; call ctx.SetTimer instead")
}

// wakeResidents lets a worker that an init function started go on with a job in which it sleeps or waits for a tick. If
// the job then uses the context, the call fails and does not commit without it. The result is the time that has passed.
func wakeResidents() int64 {
	if residents == 1 {
		return 0
	}
	for range jumpsMax {
		moveClock(nap)
		requireFinished()
	}
	naps += jumpsMax
	return jumpsMax * nap
}

func moveClock(nanoseconds int64) {
	subscription[3] = nanoseconds
	pollOneoff(unsafe.Pointer(&subscription), nil, 1, unsafe.Pointer(&subscription))
}

const stillBlocked = "a goroutine is still blocked or sleeping"

func requireFinished() {
	if runGoroutines() > residents {
		abortUnfinished(stillBlocked)
	}
}

func abortUnfinished(reason string) { hostAbort("the call left unfinished work: " + reason) }
