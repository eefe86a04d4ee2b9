// The id of the service, by which a client leaves an address that has passed to another service.

package lockstep

import (
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
)

// The header in which a request and its response name their service.
const serviceHeader = "Lockstep-Service"

type serviceID struct {
	isGiven bool
	known   atomic.Pointer[string]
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
	if named != "" && s.known.Load() == nil {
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
	s.known.CompareAndSwap(id, nil)
	return true
}

// nameService makes every other service refuse the request.
func (a attempt) nameService(request *http.Request) {
	if a.service != nil {
		request.Header.Set(serviceHeader, *a.service)
	}
}
