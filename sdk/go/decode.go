package lockstep

// This file decodes JSON, and refuses the requests that encoding/json would change.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
)

// decodeRequest rejects unknown fields, and whatever does not fit the shape of the target.
func decodeRequest(body []byte, target any, expected *shape) error {
	decoder := newDecoder(body)
	decoder.DisallowUnknownFields()
	if err := decodeAll(decoder, target); err != nil {
		return err
	}
	if lost := expected.check(body, true); lost != nil {
		return fmt.Errorf("request%s %s", lost.path, lost.problem)
	}
	return nil
}

func unmarshals(t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
}

// isValidText tells whether valid JSON is free of invalid UTF-8 and of unpaired surrogates, which both become U+FFFD.
func isValidText(data []byte) bool {
	for rest := data; ; {
		start := bytes.IndexByte(rest, '\\')
		if start < 0 {
			return utf8.Valid(data)
		}
		rest = rest[start:]
		if first := escapedRune(rest); utf16.IsSurrogate(first) {
			if rest = rest[6:]; utf16.DecodeRune(first, escapedRune(rest)) == utf8.RuneError {
				return false
			}
		}
		rest = rest[2:]
	}
}

// escapedRune returns the number of the \u escape that starts a part of valid JSON, or 0.
func escapedRune(data []byte) rune {
	if !bytes.HasPrefix(data, []byte(`\u`)) {
		return 0
	}
	number, _ := strconv.ParseUint(string(data[2:6]), 16, 16)
	return rune(number)
}

// newDecoder returns a decoder that does not round the integers in an interface value.
func newDecoder(data []byte) *json.Decoder {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	return decoder
}

func decodeAll(decoder *json.Decoder, value any) error {
	if err := decoder.Decode(value); err != nil {
		return err
	}
	if _, err := decoder.Token(); err != io.EOF {
		return errors.New("unexpected data after the JSON value")
	}
	return nil
}
