// The id of the service, by which a client leaves an address that has passed to another service.

package lockstep

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// The header in which a request and its response name their service.
const serviceHeader = "Lockstep-Service"

type serviceID struct {
	isGiven bool
	known   atomic.Pointer[string]
	// Set once a request has succeeded without an id. Releases up to 0.1.2 name no service.
	isUnnamed atomic.Bool

	mutex  sync.Mutex
	census *census
	former string
}

var (
	errLevel    = errors.New("the endpoints belong to different services; list those of only one, or give its id")
	errNoAnswer = errors.New("the endpoints have not named their service in time")
)

// chooseService gives a client without an id the service that most endpoints name. It waits at most until the end, and
// fails if it is not clear yet which service a request may go to.
func (c *Client) chooseService(ctx context.Context, end time.Time) error {
	s := &c.service
	// A client with a verifier does not trust its endpoints.
	if s.known.Load() != nil || s.isUnnamed.Load() || len(c.endpoints) == 1 || c.verifier != nil {
		return nil
	}
	s.mutex.Lock()
	if s.census == nil {
		s.census = &census{done: make(chan struct{})}
		go s.census.run(c.streams, c.endpoints, s.former)
	}
	current := s.census
	s.mutex.Unlock()
	select {
	case <-current.done:
	case <-ctx.Done():
		return errNoAnswer
	case <-time.After(time.Until(end)):
		return errNoAnswer
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.census == current {
		s.census = nil
		if current.winner != "" {
			s.known.CompareAndSwap(nil, &current.winner)
		}
	}
	if current.isLevel {
		return errLevel
	}
	return nil
}

func (s *serviceID) set(id string) error {
	if len(id) != 32 || strings.Trim(id, "0123456789abcdef") != "" {
		return errors.New("lockstep: a service id must be 32 lowercase hexadecimal digits")
	}
	s.isGiven = true
	s.known.Store(&id)
	return nil
}

// confirm takes the id from a response with status 200, or checks it against the given one.
func (s *serviceID) confirm(response *http.Response) *failure {
	named := response.Header.Get(serviceHeader)
	if s.isGiven && named != *s.known.Load() {
		return page(response)
	}
	if s.known.Load() != nil {
		return nil
	}
	if named == "" {
		s.isUnnamed.Store(true)
	} else {
		s.known.CompareAndSwap(nil, &named)
	}
	return nil
}

// wasReplaced forgets a learned id if most endpoints have refused it, as they do after a restore. The refusals have a
// code for each endpoint.
func (s *serviceID) wasReplaced(id *string, refusals []string) bool {
	foreign := 0
	for _, code := range refusals {
		if code == "wrong_service" {
			foreign++
		}
	}
	if s.isGiven || id == nil || 2*foreign <= len(refusals) {
		return false
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.known.CompareAndSwap(id, nil) {
		s.former, s.census = *id, nil
	}
	return true
}
