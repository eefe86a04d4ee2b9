// Live queries. Each result is a linearizable read, and a feed has one response at a time, so none goes back in time.

package lockstep

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
)

// A Subscription yields the results of a query. It is for one goroutine; cancel its context to end it from another.
type Subscription struct {
	feed feed[update]
	// The text of the update that Next has returned last.
	latest string
}

// An update has a result in JSON, another reply, or an error.
type update struct {
	text        string
	Result      json.RawMessage
	Reply       string
	BinaryReply []byte `json:"reply_base64"`
	Error       *failure
}

// Subscribe starts a live query. It encodes body as [Client.Query] does. The context covers the whole subscription.
// Its results have no receipts, so a client with [Config.Verifier] cannot subscribe.
func (c *Client) Subscribe(ctx context.Context, route string, body any) (*Subscription, error) {
	if c.verifier != nil {
		return nil, errors.New("lockstep: a subscription has no receipts, so it excludes Config.Verifier")
	}
	query, err := encodeRequest(route, body)
	if err != nil {
		return nil, fmt.Errorf("lockstep: cannot encode the request: %w", err)
	}
	raw := fmt.Appendf(nil, `{"0":%s}`, query)
	if len(raw) > requestBytesMax {
		return nil, tooLarge()
	}
	request := func() (string, []byte) { return "/v1/subscribe", raw }
	s := &Subscription{feed: feed[update]{client: c, request: request, parse: parseUpdate}}
	if err := s.feed.start(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

// Close ends the subscription.
func (s *Subscription) Close() { s.feed.close() }

// Next replaces the value that reply points to with the query's first result, and then with each different one. It
// waits through outages of any length. It may skip results, but never goes back in time.
//
// It returns the errors of [Client.Query] when the query fails or the service refuses the token, and can then be called
// again for the following result. Only Close and the context end a subscription, and Next then has the context's error.
func (s *Subscription) Next(reply any) error {
	u, err := s.feed.next()
	// Each new response starts with the current result.
	for err == nil && u.text == s.latest {
		u, err = s.feed.next()
	}
	if err != nil {
		// After this error, even the same result is news.
		s.latest = ""
		return err
	}
	s.latest = u.text
	return u.decode(reply)
}

func parseUpdate(m message) (*update, error) {
	if m.data == "" || m.event != "" {
		return nil, nil
	}
	u := &update{text: m.data}
	return u, json.Unmarshal([]byte(m.data), u)
}

func (u *update) decode(reply any) error {
	if f := u.Error; f != nil {
		// These codes do not come from the machine, and a query gets status 401, 403 or 503 for them.
		switch f.Code {
		case codeOfBadToken, "permission_denied", "not_authorized":
			return &RefusedError{Code: f.Code, Message: f.Message}
		case "busy", "no_code":
			return &UnavailableError{Cause: f}
		}
		return f.machineError()
	}
	if u.Result == nil {
		return &ReplyError{Reply: append(u.BinaryReply, u.Reply...), Cause: errors.New("it is not JSON")}
	}
	// The decoder would keep the keys and fields of an earlier result.
	if target := reflect.ValueOf(reply); target.Kind() == reflect.Pointer && !target.IsNil() {
		target.Elem().SetZero()
	}
	return decodeReply(u.Result, reply)
}
