// Server-sent events from one endpoint after another, for event streams and subscriptions.

package lockstep

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"time"
)

// A server sends something every 10 seconds.
const silenceMax = 15 * time.Second

// A message has the fields of one server-sent event.
type message struct{ id, event, data string }

// A feed reads one response at a time, and opens the next when that has failed.
type feed[T any] struct {
	client *Client
	// request returns the path for the next connection, and the body if the method is POST.
	request func() (string, []byte)
	// parse returns the item in a message, or nil to skip the message.
	parse func(message) (*T, error)

	ctx    context.Context
	close  context.CancelFunc
	source *source
	// The first item of the source, until next has returned it.
	first *T
}

// A source is one response with server-sent events.
type source struct {
	attempt  attempt
	lines    *bufio.Scanner
	watchdog *time.Timer
	close    context.CancelFunc
}

func (s *feed[T]) start(ctx context.Context) error {
	s.ctx, s.close = context.WithCancel(ctx)
	err := s.connect()
	if err != nil {
		s.close()
	}
	return err
}

// next waits for an item, through outages of any length.
func (s *feed[T]) next() (*T, error) {
	for s.ctx.Err() == nil {
		if first := s.first; first != nil {
			s.first = nil
			return first, nil
		}
		if s.source == nil {
			var unavailable *UnavailableError
			sleep(s.ctx, pauseMax)
			if err := s.connect(); err != nil && (!errors.As(err, &unavailable) || unavailable.Untrusted) {
				return nil, err
			}
			continue
		}
		item, f := s.read(s.source, silenceMax)
		if f == nil {
			return item, nil
		}
		s.source.close()
		if f.Code == codeOfBadToken {
			s.client.credentials.refuse(s.source.attempt.authorization)
		} else if s.ctx.Err() == nil {
			s.client.leave(s.source.attempt.index)
		}
		s.source = nil
	}
	return nil, s.ctx.Err()
}

func (s *feed[T]) connect() (err error) {
	s.source, err = retry(s.ctx, s.client, "", func(a attempt) (*source, *failure) {
		ctx, cancel := context.WithCancel(s.ctx)
		from := &source{attempt: a, close: cancel, watchdog: time.AfterFunc(a.patience, cancel)}
		f := s.open(ctx, from)
		if f != nil {
			cancel()
		}
		return from, f
	})
	return err
}

// open reads up to the first item.
func (s *feed[T]) open(ctx context.Context, from *source) (f *failure) {
	method := http.MethodGet
	path, body := s.request()
	if body != nil {
		method = http.MethodPost
	}
	request, err := http.NewRequestWithContext(ctx, method, from.attempt.endpoint.url+path, bytes.NewReader(body))
	if err != nil {
		return &failure{cause: err}
	}
	from.attempt.setHeaders(request)
	response, err := s.client.streams.RoundTrip(request)
	if err != nil {
		return &failure{cause: err}
	}
	if response.StatusCode != http.StatusOK {
		_, f := read(response)
		return f
	}
	context.AfterFunc(ctx, func() { response.Body.Close() })
	if f := s.client.service.confirm(response); f != nil {
		return f
	}
	from.lines = bufio.NewScanner(response.Body)
	from.lines.Buffer(nil, responseBytesMax)
	s.first, f = s.read(from, from.attempt.patience)
	return f
}

// read returns the item in the next complete message. The server's last message is an error. It counts as transient,
// because the next request gets it again if it lasts.
func (s *feed[T]) read(from *source, patience time.Duration) (*T, *failure) {
	defer from.watchdog.Stop()
	var m message
	for from.watchdog.Reset(patience); from.lines.Scan(); from.watchdog.Reset(patience) {
		line := from.lines.Text()
		switch name, value, _ := strings.Cut(line, ": "); {
		case name == "id":
			m.id = value
		case name == "event":
			m.event = value
		case name == "data":
			m.data = value
		case line == "" && m.event == "error":
			f := &failure{}
			f.cause = json.Unmarshal([]byte(m.data), f)
			return nil, f
		case line == "":
			if item, err := s.parse(m); err != nil {
				return nil, &failure{cause: err}
			} else if item != nil {
				return item, nil
			}
			m = message{}
		}
	}
	return nil, &failure{cause: cmp.Or(from.lines.Err(), io.ErrUnexpectedEOF)}
}
