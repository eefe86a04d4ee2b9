package machinetest

// This file waits for the goroutines that a call starts. They inherit a profiler label, which tells them from those of
// other tests.

import (
	"context"
	"fmt"
	"runtime/pprof"
	"strings"
	"sync/atomic"
	"time"
)

// patience is how long goroutines may outlast their handler before they count as blocked. A call's steps last less.
const patience = 2 * time.Second

var lastLabel atomic.Uint64

// complete runs a handler until it and its goroutines have ended, or until the transaction has failed.
func (t *transaction) complete(handler func()) {
	label := fmt.Sprint(lastLabel.Add(1))
	returned := make(chan struct{})
	go func() {
		defer close(returned)
		exited := true
		defer func() {
			if value := recover(); value != nil {
				t.fail("trapped", fmt.Sprint("panic: ", value))
			} else if exited {
				t.fail("trapped", "the program exited")
			}
		}()
		pprof.Do(context.Background(), pprof.Labels("lockstep", label), func(context.Context) { handler() })
		exited = false
	}()
	select {
	case <-returned:
	case <-t.failed:
	}
	for deadline := time.Now().Add(patience); t.failure.Load() == nil; time.Sleep(100 * time.Microsecond) {
		exist, sleep := findGoroutines(label)
		if !exist {
			return
		}
		if sleep || time.Now().After(deadline) {
			t.fail("trapped", "the call left unfinished work: a goroutine is still blocked or sleeping")
		}
	}
}

func findGoroutines(label string) (exist, sleep bool) {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // A Builder does not fail.
	for stack := range strings.SplitSeq(profile.String(), "\n\n") {
		if strings.Contains(stack, `"lockstep":"`+label+`"`) {
			exist, sleep = true, sleep || strings.Contains(stack, "\ttime.Sleep+")
		}
	}
	return exist, sleep
}
