package machinetest

// This file lets a test play the destinations.

import (
	"fmt"
	"slices"
	"strings"

	"lockstep.dev/lockstep"
)

// A Message waits for its answer. What the machine gave as JSON is in its Body.
type Message struct {
	ID          uint64
	Destination string
	lockstep.Message
}

// Messages returns the messages that a worker could deliver now or is delivering, by id. A message waits until the
// handler has succeeded for the earlier ones with its order key.
func (s *Service) Messages() (ready []Message) {
	for _, d := range s.deliveries {
		if d.isOpen(s.clock) && s.hasTurn(d.Message) {
			ready = append(ready, d.Message)
		}
	}
	return ready
}

// Answer answers a message. If the handler fails, [Service.Advance] passes the answer to it again. Answer panics if the
// message is not among [Service.Messages], or no worker could report this answer.
//
// The handler gets an uncertain failure for a status from 500, and for any status but 2xx after
// [Service.LoseResponse].
func (s *Service) Answer(id uint64, status int, body string, headers ...[2]string) error {
	if problem := checkAnswer(status, body, headers); problem != "" {
		panic("invalid answer: " + problem)
	}
	answer := lockstep.Answer{Status: status, Body: []byte(body)}
	for _, header := range headers {
		answer.Headers = append(answer.Headers, [2]string{strings.ToLower(header[0]), header[1]})
	}
	s.attempt(id).respond(answer)
	return s.perform(answerKey(id), task{})
}

// Fail gives up after an attempt on which the destination may have acted, and is otherwise like [Service.Answer].
func (s *Service) Fail(id uint64, reason string) error {
	d := s.attempt(id)
	d.lose()
	d.end(lockstep.Answer{Failure: reason})
	return s.perform(answerKey(id), task{})
}

// FailUnsent is [Service.Fail] for an attempt that did not reach the destination. The failure is certain, unless an
// earlier response was lost.
func (s *Service) FailUnsent(id uint64, reason string) error {
	s.attempt(id).end(lockstep.Answer{Failure: reason})
	return s.perform(answerKey(id), task{})
}

// LoseResponse makes an attempt on which the destination may have acted, but whose response is lost. The delivery goes
// on.
func (s *Service) LoseResponse(id uint64) {
	d := s.attempt(id)
	d.lose()
	if d.isStopped(s.clock) {
		s.tasks[answerKey(id)] = task{deadline: s.clock + 1}
	}
}

// BeginAttempt begins an attempt, which runs until another of these methods ends it. A deadline or a cancellation waits
// for it.
func (s *Service) BeginAttempt(id uint64) { s.attempt(id) }

// attempt returns a delivery with a running attempt.
func (s *Service) attempt(id uint64) *delivery {
	d := s.delivery(id)
	if d == nil || !d.isOpen(s.clock) || !s.hasTurn(d.Message) {
		panic(fmt.Sprintf("message %d is not ready for an answer", id))
	}
	d.begin()
	return d
}

// passTurn removes a message whose handler has succeeded.
func (s *Service) passTurn(done Message) {
	s.deliveries = slices.DeleteFunc(s.deliveries, func(d delivery) bool { return d.ID == done.ID })
	next := slices.IndexFunc(s.deliveries, func(d delivery) bool { return d.sharesQueue(done) })
	if next >= 0 && s.deliveries[next].answer != nil {
		s.tasks[answerKey(s.deliveries[next].ID)] = task{deadline: s.clock + 1}
	}
}
