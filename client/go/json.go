// JSON that neither rounds a number nor replaces a byte.

package lockstep

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"reflect"
	"unicode/utf8"
)

// Ends a cycle in fields that the encoder ignores.
const depthMax = 1000

func encodeRequest(route string, body any) ([]byte, error) {
	if isAbsent(body) {
		body = struct{}{}
	}
	request := map[string]any{route: body}
	raw, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	// The encoder turns an invalid byte into U+FFFD. Only the value shows whether the caller has meant that character.
	isSuspect := bytes.Contains(raw, []byte(`\ufffd`)) || bytes.Contains(raw, []byte("\ufffd"))
	if !utf8.Valid(raw) || isSuspect && hasInvalidText(reflect.ValueOf(request), 0) {
		return nil, errors.New("a string is not valid UTF-8; use []byte for binary data")
	}
	return raw, nil
}

// isAbsent reports whether the body is nil, or a nil map or pointer without an encoding of its own.
func isAbsent(body any) bool {
	v := reflect.ValueOf(body)
	_, isCustom := body.(json.Marshaler)
	return body == nil || (v.Kind() == reflect.Pointer || v.Kind() == reflect.Map && !isCustom) && v.IsNil()
}

func hasInvalidText(v reflect.Value, depth int) bool {
	if !v.IsValid() || depth > depthMax {
		return false
	}
	if v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
		return hasInvalidText(v.Elem(), depth+1)
	}
	if v.CanInterface() {
		receiver := v
		if v.CanAddr() {
			receiver = v.Addr()
		}
		if marshaler, ok := receiver.Interface().(encoding.TextMarshaler); ok {
			text, _ := marshaler.MarshalText()
			return !utf8.Valid(text)
		}
	}
	switch v.Kind() {
	case reflect.String:
		return !utf8.ValidString(v.String())
	case reflect.Map, reflect.Slice, reflect.Array:
		for key, item := range v.Seq2() {
			if hasInvalidText(key, depth+1) || hasInvalidText(item, depth+1) {
				return true
			}
		}
	case reflect.Struct:
		for i := range v.NumField() {
			field := v.Type().Field(i)
			isEncoded := (field.IsExported() || field.Anonymous) && field.Tag.Get("json") != "-"
			if isEncoded && hasInvalidText(v.Field(i), depth+1) {
				return true
			}
		}
	}
	return false
}

// decodeJSON is like [json.Unmarshal], but stores a number in an interface value as a [json.Number].
func decodeJSON(raw []byte, value any) error {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	if err := decoder.Decode(value); err != nil {
		return err
	}
	if len(bytes.TrimLeft(raw[decoder.InputOffset():], " \t\r\n")) > 0 {
		return errors.New("data follows the JSON value")
	}
	return nil
}
