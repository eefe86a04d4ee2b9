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

// Messages returns the messages that a worker could deliver now, by id. Of those with one order key, that is the first.
func (s *Service) Messages() (ready []Message) {
	seen := map[[2]string]bool{}
	for _, message := range s.messages {
		if key := [2]string{message.Destination, message.OrderKey}; message.OrderKey == "" || !seen[key] {
			ready, seen[key] = append(ready, message), true
		}
	}
	return ready
}

// Answer answers a message. If the handler fails, [Service.Advance] passes the answer to it again. Answer panics if the
// message is not among [Service.Messages], or no worker could report this answer.
func (s *Service) Answer(id uint64, status int, body string, headers ...[2]string) error {
	if problem := checkAnswer(status, body, headers); problem != "" {
		panic("invalid answer: " + problem)
	}
	answer := lockstep.Answer{ID: id, Status: status, Body: []byte(body)}
	for _, header := range headers {
		answer.Headers = append(answer.Headers, [2]string{strings.ToLower(header[0]), header[1]})
	}
	return s.settle(answer)
}

// Fail gives up the delivery of a message, and is otherwise like [Service.Answer].
func (s *Service) Fail(id uint64, reason string) error {
	return s.settle(lockstep.Answer{ID: id, Failure: reason})
}

func (s *Service) settle(answer lockstep.Answer) error {
	for _, message := range s.Messages() {
		if message.ID == answer.ID {
			answer.Destination, answer.Tag = message.Destination, message.Tag
			s.messages = slices.DeleteFunc(s.messages, func(other Message) bool { return other.ID == answer.ID })
			return s.perform(taskKey{kind: answerTask, id: answer.ID}, task{answer: answer})
		}
	}
	panic(fmt.Sprintf("message %d is not ready for an answer", answer.ID))
}
