// Event streams, which resume on another endpoint without a gap or a duplicate.

package lockstep

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// A server sends something every 10 seconds.
const silenceMax = 15 * time.Second

// An Event is something that the state machine has emitted.
type Event struct {
	Sequence uint64
	Topic    string
	Payload  []byte
}

// Decode decodes the payload as JSON, in the way that [Client.Call] decodes a reply.
func (e Event) Decode(value any) error { return decodeJSON(e.Payload, value) }

// A Stream yields events in order. It is for one goroutine; cancel its context to end it from another.
type Stream struct {
	client      *Client
	ctx         context.Context
	close       context.CancelFunc
	topic       string
	position    uint64
	hasPosition bool
	source      *source
}

// Events starts a stream of the future events whose topic has this prefix. The context covers the whole stream.
func (c *Client) Events(ctx context.Context, topic string) (*Stream, error) {
	return (&Stream{client: c, topic: topic}).start(ctx)
}

// EventsAfter is like [Client.Events], but starts after a [Stream.Position]. 0 selects all events.
func (c *Client) EventsAfter(ctx context.Context, topic string, position uint64) (*Stream, error) {
	return (&Stream{client: c, topic: topic, position: position, hasPosition: true}).start(ctx)
}

// Position returns the sequence number up to which the stream has returned or skipped all events.
func (s *Stream) Position() uint64 { return s.position }

// Close ends the stream.
func (s *Stream) Close() { s.close() }

// Next waits for an event, through outages of any length. It fails with the context's error, with a [RefusedError],
// whose code is "compacted" if the service has dropped the next event, or with an [UnavailableError] if the certificate
// check has failed with every endpoint.
func (s *Stream) Next() (Event, error) {
	for s.ctx.Err() == nil {
		if s.source == nil {
			var unavailable *UnavailableError
			sleep(s.ctx, pauseMax)
			if err := s.connect(); err != nil && (!errors.As(err, &unavailable) || unavailable.Untrusted) {
				return Event{}, err
			}
			continue
		}
		position, event, err := s.source.next(silenceMax)
		if err != nil {
			s.source.close()
			if s.ctx.Err() == nil {
				s.client.leave(s.source.index)
			}
			s.source = nil
			continue
		}
		if s.position = position; event != nil {
			return *event, nil
		}
	}
	return Event{}, s.ctx.Err()
}

func (s *Stream) start(ctx context.Context) (*Stream, error) {
	s.ctx, s.close = context.WithCancel(ctx)
	if err := s.connect(); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *Stream) connect() (err error) {
	s.source, err = retry(s.ctx, s.client, "", func(a attempt) (*source, *failure) {
		ctx, cancel := context.WithCancel(s.ctx)
		from := &source{index: a.index, close: cancel, watchdog: time.AfterFunc(a.patience, cancel)}
		f := s.open(ctx, a, from)
		if f != nil {
			cancel()
		}
		return from, f
	})
	return err
}

// open reads up to the first message, which has only the position.
func (s *Stream) open(ctx context.Context, a attempt, from *source) *failure {
	address := a.endpoint.url + "/v1/events?topic=" + strings.ReplaceAll(url.QueryEscape(s.topic), "+", "%20")
	if s.hasPosition {
		address += "&after=" + strconv.FormatUint(s.position, 10)
	}
	get, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return &failure{cause: err}
	}
	a.nameService(get)
	response, err := s.client.streams.RoundTrip(get)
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
	position, _, err := from.next(a.patience)
	if err != nil {
		return &failure{cause: err}
	}
	s.position, s.hasPosition = position, true
	return nil
}

// A source is one response with server-sent events.
type source struct {
	index    int32
	lines    *bufio.Scanner
	watchdog *time.Timer
	close    context.CancelFunc
}

// next returns the next complete message with an id. It skips the server's last message, which is an error, because the
// next connection gets that error again if it lasts.
func (s *source) next(patience time.Duration) (uint64, *Event, error) {
	defer s.watchdog.Stop()
	var id, data string
	for s.watchdog.Reset(patience); s.lines.Scan(); s.watchdog.Reset(patience) {
		line := s.lines.Text()
		switch name, value, _ := strings.Cut(line, ": "); {
		case name == "id":
			id, data = value, ""
		case name == "data":
			data = value
		case line == "" && id != "":
			return decodeMessage(id, data)
		}
	}
	return 0, nil, cmp.Or(s.lines.Err(), io.ErrUnexpectedEOF)
}

func decodeMessage(id, data string) (uint64, *Event, error) {
	position, err := strconv.ParseUint(id, 10, 64)
	if err != nil || data == "" {
		return position, nil, err
	}
	var fields struct {
		Topic, Payload string
		Binary         []byte `json:"payload_base64"`
	}
	err = json.Unmarshal([]byte(data), &fields)
	return position, &Event{position, fields.Topic, append(fields.Binary, fields.Payload...)}, err
}
