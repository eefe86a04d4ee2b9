// Asks the endpoints for their service, because the first one may belong to another.

package lockstep

import (
	"context"
	"net/http"
	"time"
)

// Once half of the endpoints have answered or failed, a census waits this long for those that could change its result.
const censusWait = 250 * time.Millisecond

// A census is one round of questions. Its other fields are set when done is closed.
type census struct {
	done chan struct{}
	// The service that most endpoints name. It is empty if they name none, or if two are level.
	winner  string
	isLevel bool
}

// run takes the census. It ignores the service that the client has left.
func (c *census) run(transport http.RoundTripper, endpoints []*endpoint, former string) {
	defer close(c.done)
	ctx, cancel := context.WithTimeout(context.Background(), patienceMin)
	defer cancel()
	answers := make(chan http.Header, len(endpoints))
	for _, endpoint := range endpoints {
		go func() { answers <- ask(ctx, transport, endpoint) }()
	}
	var (
		votes = map[string]int{}
		lead  int
		late  <-chan time.Time
	)
	for open := len(endpoints); open > 0 && lead <= open; open-- {
		select {
		case header := <-answers:
			if late == nil && 2*(open-1) <= len(endpoints) {
				late = time.After(censusWait)
			}
			if service := header.Get(serviceHeader); service != "" && service != former {
				votes[service]++
				lead = c.count(votes)
			}
		case <-late:
			return
		case <-ctx.Done():
			return
		}
	}
}

// count sets the result, and returns the number of votes by which the winner leads.
func (c *census) count(votes map[string]int) int {
	first, second := 0, 0
	for service, count := range votes {
		if second = max(second, min(first, count)); count > first {
			first, c.winner = count, service
		}
	}
	if c.isLevel = first == second; c.isLevel {
		c.winner = ""
	}
	return first - second
}

// ask returns the header of an endpoint's answer, or nil.
func ask(ctx context.Context, transport http.RoundTripper, e *endpoint) http.Header {
	request, err := http.NewRequestWithContext(ctx, http.MethodOptions, e.url+"/v1/query", nil)
	if err != nil {
		return nil
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil
	}
	response.Body.Close()
	return response.Header
}
