// The request that a receipt answers, and its outcome.

package receipt

import (
	"errors"
	"fmt"
)

const (
	tagCall, tagKeyedCall, tagQuery = 3, 64, 65
	tagReplied, tagFailed           = 3, 11
	sessionFieldsSize               = 8 + 4 + 8 + 8
)

// A Failure is the reason why a request has no reply. Later releases may add values.
type Failure uint8

var failureNames = []string{
	"none", "rejected", "trapped", "out_of_steps", "out_of_memory", "stack_overflow", "key_too_large",
	"value_too_large", "reply_too_large", "writes_too_large", "invalid_event", "too_many_timers", "read_only",
	"no_code", "busy", "key_reused", "conflict", "unsupported", "quota_exceeded", "disk_full", "not_authorized",
	"superseded", "change_refused", "too_many_keys", "permission_denied",
}

// String returns the code that the HTTP API uses, or failure_NUMBER for a failure of a later release.
func (f Failure) String() string {
	if int(f) < len(failureNames) {
		return failureNames[f]
	}
	return fmt.Sprintf("failure_%d", uint8(f))
}

func (p *Proven) decodeRequest(encoded []byte) error {
	r := reader{rest: encoded}
	switch r.u8() {
	case tagCall:
		r.take(sessionFieldsSize)
	case tagKeyedCall:
		r.take(sessionFieldsSize)
		p.Key = string(r.bytes())
	case tagQuery:
		p.Query = true
	default:
		return errors.New("its request is neither a call nor a query")
	}
	p.Body = r.bytes()
	return r.finish("request")
}

var errNotFinal = errors.New("it proves only that one attempt had no effect")

func (p *Proven) decodeOutcome(encoded []byte) error {
	r := reader{rest: encoded}
	switch r.u8() {
	case tagReplied:
	case tagFailed:
		p.Failure = Failure(r.u8())
		r.require(p.Failure != 0)
	default:
		return errNotFinal
	}
	switch p.Failure.String() {
	case "no_code", "busy", "key_reused", "not_authorized", "superseded", "permission_denied":
		return errNotFinal
	}
	p.Reply = r.bytes()
	return r.finish("outcome")
}
