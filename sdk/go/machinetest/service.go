// Package machinetest runs a machine against an in-memory store, for unit tests.
//
// It rolls back failed calls and enforces the same size limits as Lockstep. It does not limit steps or memory.
package machinetest

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"lockstep.dev/lockstep"
)

const (
	startMillis      = 1_893_456_000_000 // The start of the year 2030.
	timerRetryMillis = 5_000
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

	machine                  lockstep.Machine
	deadlines                map[string]uint64
	sequence, clock, version uint64
}

// New starts an empty service and runs the machine's migration. It panics if the migration fails.
func New(machine lockstep.Machine) *Service {
	service := &Service{Store: map[string]string{}, deadlines: map[string]uint64{}}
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
	end := s.clock + uint64(max(duration.Milliseconds(), 0))
	var failures []error
	for name, ok := s.nextTimer(end); ok; name, ok = s.nextTimer(end) {
		s.clock = s.deadlines[name]
		s.sequence++
		delete(s.deadlines, name)
		handler := func(ctx *lockstep.Context) error { return s.machine.Fire(ctx, name) }
		if err := s.run(writeBytesMax, s.version, handler); err != nil {
			s.deadlines[name] = s.clock + timerRetryMillis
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

func (s *Service) request(handler lockstep.Handler, kind, request string, bytesMax int) (reply string, err error) {
	if handler == nil {
		return "", &Failure{"rejected", "the machine has no " + kind + " handler"}
	}
	err = s.run(bytesMax, s.version, func(ctx *lockstep.Context) error {
		data, err := handler(ctx, []byte(request))
		if err == nil && len(data) > replyBytesMax {
			panic(&Failure{Code: "reply_too_large"})
		} else if err == nil {
			reply = string(data)
		}
		return err
	})
	if err != nil {
		return "", err
	}
	return reply, nil
}

// run commits the effects of a call only if it succeeds.
func (s *Service) run(bytesMax int, version uint64, call func(*lockstep.Context) error) (err error) {
	t := &transaction{service: s, store: maps.Clone(s.Store), deadlines: maps.Clone(s.deadlines), bytesMax: bytesMax}
	defer func() {
		value := recover()
		if t.failure != nil {
			// A machine cannot recover from an exceeded limit.
			err = t.failure
		} else if failure, ok := value.(*Failure); ok {
			err = failure
		} else if value != nil {
			err = &Failure{"trapped", fmt.Sprint("panic: ", value)}
		} else if err == nil {
			s.Store, s.deadlines, s.Events = t.store, t.deadlines, append(s.Events, t.events...)
		}
	}()
	if err := call(lockstep.NewContext(t, s.sequence, startMillis+s.clock, s.sequence, version)); err != nil {
		return &Failure{"rejected", err.Error()}
	}
	t.require(len(t.deadlines) <= timersMax, "too_many_timers")
	return nil
}
