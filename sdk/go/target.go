package lockstep

// This file makes a stored value replace the content of GetJSON's target, into which encoding/json would merge it.
//
// A field that the JSON lacks was either left out because it was empty, or did not exist when the value was written.
// The first must become zero, and the second must keep the default that the program has put in the target. So PutJSON
// appends a mark for each field of the first kind. Marks are white space, and other readers see the same JSON.

import (
	"bytes"
	"encoding/json"
	"hash/fnv"
	"maps"
	"reflect"
	"slices"
)

const markLength = 24

// markOf spells a hash of a field's path in spaces and tabs. It is part of the stored form, and must not change.
func markOf(path string) []byte {
	hash := fnv.New32a()
	hash.Write([]byte(path))
	sum, mark := hash.Sum32(), make([]byte, markLength)
	for bit := range mark {
		mark[bit] = " \t"[sum>>bit&1]
	}
	return mark
}

// appendMarks marks the omitted fields of a value that encode has accepted. Those in maps, slices and arrays need no
// mark, because the reader replaces these as a whole.
func appendMarks(data []byte, v reflect.Value, path string) []byte {
	if v = follow(v); v.Kind() != reflect.Struct {
		return data
	}
	layout := layoutOf(v.Type())
	if layout.marshals || layout.pointerMarshals && v.CanAddr() {
		return data
	}
	for _, f := range layout.fields {
		value, err := v.FieldByIndexErr(f.index)
		switch {
		case err != nil || !isKept(f):
		case f.omits(value):
			data = append(data, markOf(path+"."+f.name)...)
		case follow(value).Kind() == reflect.Struct:
			data = appendMarks(data, value, path+"."+f.name)
		}
	}
	for _, f := range layout.embeddedPointers {
		if value, err := v.FieldByIndexErr(f.Index); err == nil && value.IsNil() {
			data = append(data, markOf(path+"*"+f.Name)...)
		}
	}
	return data
}

func follow(v reflect.Value) reflect.Value {
	for v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return v
}

// marks is the white space at the end of a stored value.
type marks []byte

func marksOf(data []byte) marks { return data[len(bytes.TrimRight(data, " \t")):] }

func (m marks) has(path string) bool {
	wanted := markOf(path)
	for mark := range slices.Chunk(m, markLength) {
		if bytes.Equal(mark, wanted) {
			return true
		}
	}
	return false
}

// reset removes the content of a target that would outlast decoding the data. A pointer stays, because a program may
// have set it to choose the type or the variable that receives a part.
func (m marks) reset(v reflect.Value, data []byte, path string) {
	if v = follow(v); !v.CanSet() || v.IsZero() {
		return
	}
	switch v.Kind() {
	case reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
	case reflect.Slice, reflect.Array:
		if v.Type().Elem().Kind() != reflect.Interface || !holdsPointer(v) {
			v.SetZero()
		}
	case reflect.Struct:
		m.resetFields(v, data, path)
	}
}

// holdsPointer recognizes a target such as []any{&name, &count}.
func holdsPointer(list reflect.Value) bool {
	for index := range list.Len() {
		if list.Index(index).Elem().Kind() == reflect.Pointer {
			return true
		}
	}
	return false
}

func (m marks) resetFields(v reflect.Value, data []byte, path string) {
	var members map[string]json.RawMessage
	if json.Unmarshal(data, &members) != nil {
		return
	}
	layout := layoutOf(v.Type())
	for _, f := range layout.embeddedPointers {
		if value, err := v.FieldByIndexErr(f.Index); err == nil && value.CanSet() && m.has(path+"*"+f.Name) {
			value.SetZero()
		}
	}
	stored := map[string][]byte{}
	for _, name := range slices.Sorted(maps.Keys(members)) {
		if f := layout.fieldFor(name); f != nil {
			stored[f.name] = members[name]
		}
	}
	for _, f := range layout.fields {
		value, err := v.FieldByIndexErr(f.index)
		switch {
		case err != nil || !isKept(f) || !value.CanSet():
		case stored[f.name] != nil:
			m.reset(value, stored[f.name], path+"."+f.name)
		case m.has(path + "." + f.name):
			value.SetZero()
		}
	}
}
