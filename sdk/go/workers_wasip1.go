package lockstep

// This file tells a blocked job from an idle worker that an init function started. Both are blocked goroutines, but the
// idle one waits where it did before the first call.

import (
	"runtime"
	"slices"
)

// idle holds the stacks of the workers before the first call. The two others are buffers.
var idle, stacks, vacant []runtime.StackRecord

// otherStacks returns the stacks of all goroutines but the caller's, which the runtime lists first.
func otherStacks() []runtime.StackRecord {
	for {
		count, fits := runtime.GoroutineProfile(stacks)
		if fits {
			return stacks[1:count]
		}
		stacks = make([]runtime.StackRecord, count)
	}
}

func noteIdleWorkers() {
	if residents > 1 && idle == nil {
		idle = slices.Clone(otherStacks())
	}
}

func requireIdleWorkers() {
	if residents == 1 {
		return
	}
	vacant = append(vacant[:0], idle...)
	for _, stack := range otherStacks() {
		index := slices.Index(vacant, stack)
		if index < 0 {
			abortUnfinished(stillBlocked + location(stack.Stack()) + "; a worker must return to where it first waited")
		}
		vacant = slices.Delete(vacant, index, index+1)
	}
}
