// Package machinetest runs a machine against an in-memory store, for unit tests.
//
// It rolls back failed calls and enforces the same size limits as Lockstep. It does not limit steps or memory.
package machinetest

import (
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"lockstep.dev/lockstep"
)

const (
	startMillis      = 1_893_456_000_000 // The start of the year 2030.
	timerRetryMicros = 5_000_000
)

// A Failure is the error of a call that changed nothing.
type Failure struct {
	// Code is the name that clients see, such as "rejected", "trapped" or "read_only".
	Code string
	// Detail is the machine's error or panic message.
	Detail string
}

func (f *Failure) Error() string { return f.Code + ": " + f.Detail }

// An Event is something that a machine emitted.
type Event struct{ Topic, Payload string }

// A Service is a machine with its state and a simulated clock. Its methods return errors of type *[Failure].
type Service struct {
	// Store holds the machine's keys and values.
	Store map[string]string
	// Events holds the events of all successful calls.
	Events []Event
	// Logs holds the lines that [lockstep.Context.Logf] wrote.
	Logs []string

	machine           lockstep.Machine
	sequence, version uint64
	// The deadlines and the clock are in microseconds. The clock moves in whole milliseconds, and fraction is the rest.
	deadlines map[string]uint64
	clock     uint64
	fraction  time.Duration
	// running is the transaction of the current call.
	running atomic.Pointer[transaction]
	// test is nil if package time uses the computer's clock.
	test *testing.T
}

// A machine's local time is UTC, whatever computer runs its tests.
func init() { time.Local = time.UTC }

// New is [Start] for code outside a test, and for a machine that keeps channels from one call to the next. Package time
// uses the computer's clock.
func New(machine lockstep.Machine) *Service { return Start(nil, machine) }

// Start starts an empty service and runs the machine's migration. It panics if the migration fails.
//
// From Go 1.25 on, package time follows the service's clock during a call. Each call runs in a bubble of package
// synctest, so only that call can use the channels that it makes.
func Start(test *testing.T, machine lockstep.Machine) *Service {
	service := &Service{test: test, Store: map[string]string{}, deadlines: map[string]uint64{}}
	if err := service.Upgrade(machine); err != nil {
		panic(fmt.Errorf("the migration failed: %w", err))
	}
	return service
}

// Call executes a request.
func (s *Service) Call(request string) (string, error) {
	s.sequence++
	return s.request(s.machine.Apply, "request", request, writeBytesMax)
}

// Query answers a read-only request.
func (s *Service) Query(request string) (string, error) {
	return s.request(s.machine.Query, "query", request, 0)
}

// Upgrade activates other code. If its migration fails, the previous code stays active.
func (s *Service) Upgrade(machine lockstep.Machine) error {
	s.sequence++
	if machine.Migrate != nil {
		if err := s.run(migrationBytesMax, s.version+1, machine.Migrate); err != nil {
			return err
		}
	}
	s.machine = machine
	s.version++
	return nil
}

// Advance lets time pass and fires the timers that become due. It returns the failures of their handlers.
func (s *Service) Advance(duration time.Duration) error {
	nanoseconds := uint64(max(duration, 0)) + uint64(s.fraction)
	s.fraction = time.Duration(nanoseconds % 1e6)
	end := s.clock + nanoseconds/1e6*1000
	var failures []error
	for name, ok := s.nextTimer(end); ok; name, ok = s.nextTimer(end) {
		s.clock = (s.deadlines[name] + 999) / 1000 * 1000
		s.sequence++
		delete(s.deadlines, name)
		handler := func(ctx *lockstep.Context) error { return s.machine.Fire(ctx, name) }
		if err := s.run(writeBytesMax, s.version, handler); err != nil {
			s.deadlines[name] = s.clock + timerRetryMicros
			failures = append(failures, err)
		}
	}
	s.clock = end
	return errors.Join(failures...)
}

func (s *Service) nextTimer(end uint64) (next string, found bool) {
	for _, name := range slices.Sorted(maps.Keys(s.deadlines)) {
		if deadline := s.deadlines[name]; deadline <= end && (!found || deadline < s.deadlines[next]) {
			next, found = name, true
		}
	}
	return next, found
}

func (s *Service) request(handler lockstep.Handler, kind, request string, bytesMax int) (string, error) {
	if handler == nil {
		return "", &Failure{"rejected", "the machine has no " + kind + " handler"}
	}
	return s.answer(bytesMax, s.version, handler, []byte(request))
}

func (s *Service) run(bytesMax int, version uint64, call func(*lockstep.Context) error) error {
	handler := func(ctx *lockstep.Context, _ []byte) ([]byte, error) { return nil, call(ctx) }
	_, err := s.answer(bytesMax, version, handler, nil)
	return err
}

// answer commits the effects of a call only if it succeeds.
func (s *Service) answer(bytesMax int, version uint64, handler lockstep.Handler, request []byte) (string, error) {
	t := &transaction{clock: s.clock, store: maps.Clone(s.Store), deadlines: maps.Clone(s.deadlines), bytesMax: bytesMax}
	t.failed = make(chan struct{})
	ctx := lockstep.NewContext(t, s.sequence, startMillis+s.clock/1000, s.sequence, version)
	s.running.Store(t)
	defer s.running.Store(nil)
	var reply []byte
	var err error
	if call := func() { reply, err = handler(ctx, request) }; s.test != nil && inBubble != nil {
		t.completeInBubble(s.test, ctx, call)
	} else {
		t.complete(call)
	}
	ctx.End(func(message string) { s.usedLate(t, message) })

	defer t.lock()()
	s.Logs = append(s.Logs, t.logs...)
	switch {
	case t.failure.Load() != nil:
		return "", t.failure.Load()
	case err != nil:
		return "", &Failure{"rejected", err.Error()}
	case len(reply) > replyBytesMax:
		return "", &Failure{Code: "reply_too_large"}
	case len(t.deadlines) > timersMax:
		return "", &Failure{Code: "too_many_timers"}
	}
	s.Store, s.deadlines, s.Events = t.store, t.deadlines, append(s.Events, t.events...)
	return string(reply), nil
}

// usedLate stops a goroutine that uses the context of an earlier transaction.
func (s *Service) usedLate(earlier *transaction, message string) {
	// After a trap, Lockstep would have discarded the goroutine with its instance.
	if earlier.failure.Load() == nil {
		running := s.running.Load()
		if running == nil {
			panic(message + "; to act later, call ctx.SetTimer")
		}
		running.fail("trapped", message)
	}
	runtime.Goexit()
}
