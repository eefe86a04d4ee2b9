package lockstep

// This file has the HTTP requests that a machine sends, and their answers.

import (
	"bytes"
	"cmp"
	"fmt"
	"reflect"
	"strings"
	"time"
)

// A Message is an HTTP request for [Context.Send]. Each field is optional.
type Message struct {
	_ struct{}

	// Method is GET, HEAD, POST, PUT, PATCH or DELETE. The default is POST.
	Method string
	// Path is appended to the destination's URL. It starts with / or ?.
	Path    string
	Headers map[string]string
	Body    []byte
	// JSON is a value to encode as the body. It also sets Content-Type, unless Headers has one.
	JSON any
	// Messages to one destination with the same non-empty OrderKey are delivered and answered one after the other.
	OrderKey string
	// Tag is not sent, but returns in the [Answer].
	Tag string
	// Deadline is the time after the call from which no attempt begins. The answer is then a failure, or the response
	// to a running attempt. Zero means that there is no deadline, and a negative one has already passed.
	Deadline time.Duration
}

func (m Message) completed() Message {
	m.Method = cmp.Or(m.Method, "POST")
	if m.JSON == nil {
		return m
	}
	if m.Body != nil {
		panic("a message cannot have both Body and JSON")
	}
	headers, hasType := map[string]string{}, false
	for name, value := range m.Headers {
		headers[name], hasType = value, hasType || strings.EqualFold(name, "Content-Type")
	}
	if !hasType {
		headers["Content-Type"] = "application/json"
	}
	m.Headers, m.Body, m.JSON = headers, encode(m.JSON, forMessage), nil
	return m
}

// An Answer is the response to a [Message], or the reason why there is none.
type Answer struct {
	_ struct{}

	// ID is what [Context.Send] returned.
	ID               uint64
	Destination, Tag string
	// Status is the HTTP status, or 0 after a failure.
	Status int
	// Headers holds names in lower case, and values. After a failure, Headers and Body are those of the response with
	// which it ended, if any.
	Headers [][2]string
	Body    []byte
	// Failure is the reason why the delivery has failed.
	Failure string
	// Uncertain tells whether the destination may have acted, although the answer is a failure or a redirect.
	Uncertain bool
	// Attempts is the number of attempts.
	Attempts int
	// LastStatus is the status of the response with which the delivery ended, also after a failure, or else 0.
	LastStatus int
}

// OK tells whether the status is from 200 to 299.
func (a Answer) OK() bool { return a.Status/100 == 2 }

// Header returns the first value of a header, or "".
func (a Answer) Header(name string) string {
	for _, header := range a.Headers {
		if strings.EqualFold(header[0], name) {
			return header[1]
		}
	}
	return ""
}

// JSON decodes the body into target. It ignores unknown fields.
func (a Answer) JSON(target any) error {
	body := bytes.TrimSpace(bytes.TrimPrefix(a.Body, byteOrderMark))
	if err := decodeAll(newDecoder(body), target); err != nil {
		return fmt.Errorf("invalid answer: %w", err)
	}
	if lost := shapeOf(reflect.TypeOf(target), map[reflect.Type]*shape{}).check(body, false); lost != nil {
		return fmt.Errorf("invalid answer: body%s %s", lost.path, lost.problem)
	}
	return nil
}
