package lockstep

// This file decodes JSON, and refuses the requests that encoding/json would change.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// decodeRequest rejects unknown fields and invalid text, and arrays of the wrong length if the target has any arrays.
func decodeRequest(body []byte, target any, hasArrays bool) error {
	decoder := newDecoder(body)
	decoder.DisallowUnknownFields()
	if err := decodeAll(decoder, target); err != nil {
		return err
	}
	if hasArrays || !isValidText(body) {
		if lost := checkRequest(bytes.TrimSpace(body), reflect.TypeOf(target)); lost != nil {
			return fmt.Errorf("request%s %s", lost.path, lost.problem)
		}
	}
	return nil
}

// containsArray tells whether a type has a part of fixed length, which encoding/json would cut or pad.
func containsArray(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] || unmarshals(t) {
		return false
	}
	seen[t] = true
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map:
		return containsArray(t.Elem(), seen)
	case reflect.Struct:
		return slices.ContainsFunc(layoutOf(t).fields, func(f field) bool {
			return isKept(f) && containsArray(t.FieldByIndex(f.index).Type, seen)
		})
	}
	return t.Kind() == reflect.Array
}

func unmarshals(t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
}

// checkRequest looks for a change in JSON that has been decoded into a value of this type.
func checkRequest(data []byte, t reflect.Type) *loss {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	var items []json.RawMessage
	var members map[string]json.RawMessage
	switch {
	case t == reflect.TypeFor[json.RawMessage]():
	case data[0] == '[' && json.Unmarshal(data, &items) == nil:
		if t.Kind() == reflect.Array && t.Len() != len(items) && !unmarshals(t) {
			return lose("must have %d elements", t.Len())
		}
		for index, item := range items {
			if lost := checkRequest(item, partType(t, "")); lost != nil {
				return lost.within("[%d]", index)
			}
		}
	case data[0] == '{' && json.Unmarshal(data, &members) == nil:
		for _, name := range slices.Sorted(maps.Keys(members)) {
			if lost := checkRequest(members[name], partType(t, name)); lost != nil {
				return lost.within(".%s", name)
			}
			if strings.ContainsRune(name, utf8.RuneError) && !isValidText(data) {
				return lose("is not valid Unicode")
			}
		}
	case !isValidText(data):
		return lose("is not valid Unicode")
	}
	return nil
}

// partType returns the type of an element or of a named field.
func partType(t reflect.Type, name string) reflect.Type {
	if !unmarshals(t) {
		if kind := t.Kind(); kind == reflect.Slice || kind == reflect.Array || kind == reflect.Map {
			return t.Elem()
		}
		for _, f := range layoutOf(t).fields {
			if isKept(f) && strings.EqualFold(f.name, name) {
				return t.FieldByIndex(f.index).Type
			}
		}
	}
	return reflect.TypeFor[any]()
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
