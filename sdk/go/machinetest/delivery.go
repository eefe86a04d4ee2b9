package machinetest

// This file has what a service knows about the attempts at a message, and the answer that follows from them.

import (
	"fmt"
	"slices"

	"lockstep.dev/lockstep"
)

// A delivery is a message until its handler has succeeded.
type delivery struct {
	Message
	// answer is set when the delivery has ended.
	answer   *lockstep.Answer
	attempts int
	running  bool
	// uncertain tells whether the destination may have acted on an attempt that has ended.
	uncertain bool
	// No attempt begins from the time stopAt, unless stopReason is empty.
	stopAt     uint64
	stopReason string
}

// sharesQueue tells whether two messages must take turns.
func (d *delivery) sharesQueue(other Message) bool {
	return d.OrderKey != "" && d.OrderKey == other.OrderKey && d.Destination == other.Destination
}

func (d *delivery) isStopped(now uint64) bool { return d.stopReason != "" && d.stopAt <= now }

// isOpen tells whether an attempt is running or may begin, apart from the message's turn.
func (d *delivery) isOpen(now uint64) bool {
	return d.answer == nil && (d.running || !d.isStopped(now))
}

// stop tells whether the stop counts, which only the earliest one does.
func (d *delivery) stop(at uint64, reason string) bool {
	if d.answer != nil || d.isStopped(at) {
		return false
	}
	d.stopAt, d.stopReason = at, reason
	return true
}

// begin begins an attempt, unless one is running.
func (d *delivery) begin() {
	if !d.running {
		d.attempts, d.running = d.attempts+1, true
	}
}

// lose ends an attempt on which the destination may have acted.
func (d *delivery) lose() { d.running, d.uncertain = false, !slices.Contains(safeMethods, d.Method) }

// respond ends the delivery with a response. A status other than 2xx may speak only for the last attempt.
func (d *delivery) respond(response lockstep.Answer) {
	response.LastStatus = response.Status
	switch {
	case response.Status >= 500:
		d.lose()
		response.Status, response.Failure = 0, fmt.Sprint("status ", response.Status)
	case !response.OK() && d.uncertain:
		response.Failure = fmt.Sprintf("status %d, but an earlier attempt may have acted", response.Status)
		response.Status = 0
	case response.Status/100 == 3:
		d.lose()
	}
	d.end(response)
}

// endIfQuiet ends the delivery of a stopped message, unless a running attempt may still bring the response.
func (d *delivery) endIfQuiet() {
	switch {
	case d.answer != nil || d.running:
	case d.attempts > 0:
		d.end(lockstep.Answer{Failure: d.stopReason + "; the last error was: the response was lost"})
	default:
		d.end(lockstep.Answer{Failure: d.stopReason})
	}
}

func (d *delivery) end(answer lockstep.Answer) {
	answer.ID, answer.Destination, answer.Tag = d.ID, d.Destination, d.Tag
	answer.Attempts, answer.Uncertain = d.attempts, !answer.OK() && d.uncertain
	d.answer = &answer
}
