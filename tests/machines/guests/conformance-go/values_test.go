package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"testing/quick"
	"time"
	"unicode/utf8"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

type box[T any] struct{ Item T }

type Base struct{ ID int64 }

type record struct {
	Base
	Numbers [2]uint64
	Floats  map[int8]float64
	Small   float32
	Bytes   []byte
	Nested  map[string]*box[string]
}

func roundTrip[T any](value T) (T, error) {
	var read box[T]
	err := machinetest.New(lockstep.Machine{}).Upgrade(lockstep.Machine{Migrate: func(ctx *lockstep.Context) error {
		ctx.PutJSON("k", box[T]{value})
		ctx.GetJSON("k", &read)
		return nil
	}})
	return read.Item, err
}

// behaves tells whether a supported value comes back equal, and any other fails with its path.
func behaves[T any](value T, isSupported bool) bool {
	read, err := roundTrip(value)
	if isSupported {
		return err == nil && reflect.DeepEqual(read, value)
	}
	return strings.Contains(fmt.Sprint(err), "value.Item")
}

func TestValueComesBackEqualOrFailsWithItsPath(t *testing.T) {
	for name, property := range map[string]any{
		"record":  func(r record) bool { return behaves(r, true) },
		"text":    func(b [2]byte) bool { return behaves([]string{string(b[:])}, utf8.Valid(b[:])) },
		"key":     func(b [2]byte) bool { return behaves(map[string]int{string(b[:]): 1}, utf8.Valid(b[:])) },
		"float":   func(bits uint64) bool { f := math.Float64frombits(bits | 0x7fe<<52); return behaves(f, f-f == 0) },
		"pointer": func(p **int) bool { return behaves(p, p == nil || *p != nil) },
		"private": func(b bool) bool { return behaves(struct{ A, b bool }{true, b}, !b) },
		"time":    func(n int64) bool { return behaves(time.Unix(0, n).UTC(), true) },
		"big":     func(n int64) bool { return behaves(big.NewInt(n|1), true) && behaves(*big.NewInt(n | 1), false) },
		"any": func(n int64) bool {
			read, _ := roundTrip[any](n)
			return read == json.Number(fmt.Sprint(n))
		},
	} {
		if err := quick.Check(property, nil); err != nil {
			t.Error(name, err)
		}
	}
}

func TestHiddenDataFails(t *testing.T) {
	type shadow struct {
		Base
		ID string
	}
	type stamped struct {
		time.Time
		Note string
	}
	cycle := map[string]any{}
	cycle["a"], cycle["b"] = cycle, cycle
	odd := time.Unix(0, 0).In(time.FixedZone("", 61))
	for index, value := range []any{shadow{Base{1}, "a"}, stamped{Note: "a"}, cycle, odd, errors.New("a"), 1i, new(*int)} {
		if !behaves(value, false) {
			t.Errorf("value %d was accepted", index)
		}
	}
}

// encoding/json calls the first method only if it can take the value's address, but always calls the second.
type euros int

func (e *euros) MarshalJSON() ([]byte, error) { return json.Marshal(int(*e) * 100) }

func (e *euros) UnmarshalJSON(data []byte) error {
	err := json.Unmarshal(data, (*int)(e))
	*e /= 100
	return err
}

type writeOnly int

func (writeOnly) MarshalText() ([]byte, error) { return []byte("high"), nil }

type readOnly int

func (r *readOnly) UnmarshalText(text []byte) error {
	*r = readOnly(len(text))
	return nil
}

func TestFormThatWorksInOneDirectionFails(t *testing.T) {
	type optional struct {
		Level writeOnly `json:",omitempty"`
	}
	noon := time.Unix(43200, 0).UTC()
	for index, ok := range []bool{
		behaves([]readOnly{1}, false), behaves(writeOnly(0), false), behaves(optional{}, true), behaves(netip.Addr{}, true),
		behaves(map[time.Time]int{noon: 1, noon.In(time.FixedZone("GMT", 0)): 2}, false),
		behaves(map[time.Time]int{noon: 1, noon.Add(1): 2}, true),
	} {
		if !ok {
			t.Errorf("case %d", index)
		}
	}
}

func TestOwnFormMustBeReadBack(t *testing.T) {
	price := euros(250)
	third := new(big.Float).SetPrec(200).SetRat(big.NewRat(1, 3))
	for index, ok := range []bool{
		behaves(&price, true), behaves([]euros{price}, true), behaves(big.NewRat(1, 3), true),
		behaves(json.RawMessage(`{"a":"<"}`), true), behaves(map[netip.Addr]int{netip.IPv6Loopback(): 1}, true),
		behaves(price, false), behaves(map[string]euros{"a": price}, false), behaves([]writeOnly{1}, false),
		behaves(third, false), behaves(new([]int), false),
	} {
		if !ok {
			t.Errorf("case %d", index)
		}
	}
}

// A delay reads its interface as a duration.
type delay struct{ Item fmt.Stringer }

func (d *delay) UnmarshalJSON(data []byte) error {
	var read box[time.Duration]
	err := json.Unmarshal(data, &read)
	d.Item = read.Item
	return err
}

func TestFieldThatCannotBeDecodedFails(t *testing.T) {
	type private struct{ *record }
	for index, ok := range []bool{
		behaves[fmt.Stringer](time.Second, false), behaves([]fmt.Stringer{big.NewInt(1)}, false),
		behaves[fmt.Stringer](nil, true), behaves(delay{time.Second}, true), behaves(delay{netip.IPv6Loopback()}, false),
		behaves(private{&record{}}, false), behaves(private{}, true),
	} {
		if !ok {
			t.Errorf("case %d", index)
		}
	}
}

func TestRequestIsNotChanged(t *testing.T) {
	type message struct {
		Pair   [2]string
		secret int
	}
	echo := lockstep.JSON(func(_ *lockstep.Context, m message) (message, error) {
		m.secret++
		return m, nil
	})
	service := machinetest.New(lockstep.Machine{Apply: echo})
	for request, expected := range map[string]string{
		`{"pair":["\ud83e\udd80", "\\ud800"]}`: `{"Pair":["🦀","\\ud800"]}`,
		`{"pair":["a","b","c"]}`:               "request.pair must have 2 elements",
		`{"pair":["a","\ud800"]}`:              "request.pair[1] is not valid Unicode",
		"{\"pair\":[\"\xff\",\"\"]}":           "request.pair[0] is not valid Unicode",
	} {
		if got := fmt.Sprint(service.Call(request)); !strings.Contains(got, expected) {
			t.Errorf("%s: got %s", request, got)
		}
	}
}
