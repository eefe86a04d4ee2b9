package main

// The SDK converts plain types with code of its own, which must agree with encoding/json.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"sync"
	"testing"
	"time"

	"lockstep.dev/lockstep"
)

type PlainBase struct{ Depth uint8 }

type plainRecord struct {
	PlainBase
	ID      string                 `json:"id"`
	Amount  int64                  `json:"amount"`
	Small   int8                   `json:"small,omitempty"`
	Share   float64                `json:"share"`
	Coarse  float32                `json:"coarse,omitempty"`
	IsOpen  bool                   `json:"open"`
	At      time.Time              `json:"at"`
	Tags    []string               `json:"tags"`
	Parts   map[string]plainRecord `json:"parts,omitempty"`
	Next    *plainRecord           `json:"next"`
	Ignored int                    `json:"-"`
}

// oneValue is a host whose store has one value, whatever the key.
type oneValue struct {
	lockstep.Host
	value []byte
}

func (h *oneValue) Get(string) ([]byte, bool)  { return h.value, true }
func (h *oneValue) Put(_ string, value []byte) { h.value = value }

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func newPlainRecord(random *rand.Rand, depth int) plainRecord {
	text := func() string {
		return pick(random, "", "a", "é€😀", "\"\\/\n\r\t", "<&>\x7f", "\x00\b", "\u2028", "\ufffd")
	}
	record := plainRecord{
		PlainBase: PlainBase{pick[uint8](random, 0, 255)},
		ID:        text(),
		Amount:    pick[int64](random, 0, -7, math.MaxInt64, math.MinInt64),
		Small:     pick[int8](random, 0, 127, -128),
		Share:     pick(random, 0, math.Copysign(0, -1), 0.1, -2.5, 1e-5, 1e-7, 1e19, 1e21, math.MaxFloat64),
		Coarse:    pick[float32](random, 0, 0.1, 1e-6, 16777217),
		IsOpen:    pick(random, false, true),
		At:        pick(random, time.Time{}, time.Unix(1800000000, 5000).UTC()),
		Tags:      pick(random, nil, []string{}, []string{text(), text()}),
	}
	if depth > 0 && random.IntN(2) == 0 {
		next := newPlainRecord(random, depth-1)
		record.Next, record.Parts = &next, map[string]plainRecord{text(): next, text(): {}}
	}
	return record
}

func marshalPlain(value any) []byte {
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(value)
	return bytes.TrimSpace(out.Bytes())
}

// mutate removes, replaces or inserts a few bytes.
func mutate(random *rand.Rand, data []byte) []byte {
	at := random.IntN(len(data))
	end := min(len(data), at+random.IntN(3))
	added := pick(random, "", " ", "\x00", "0", "9", "-", ".", "e", "E+", ",", ":", `"`, `\`, "{", "}", "[", "]", "null",
		"\xff", `\ud800`, `"id":"x",`, `"tags":["y"],`, `"next":null,`, `"ID":"z",`, "A")
	return append(append(bytes.Clone(data[:at]), added...), data[end:]...)
}

func succeeds(work func()) (ok bool) {
	defer func() { ok = recover() == nil }()
	work()
	return
}

func TestPlainValuesAreStoredAsEncodingJSONDoes(t *testing.T) {
	random, host := rand.New(rand.NewPCG(1, 2)), &oneValue{}
	ctx := lockstep.NewContext(host, 1, 0, 0, 1)
	for range 20000 {
		record := newPlainRecord(random, 2)
		ctx.PutJSON("key", record)
		if expected := marshalPlain(record); !bytes.Equal(host.value, expected) {
			t.Fatalf("stored %s, not %s", host.value, expected)
		}
		for range random.IntN(3) {
			host.value = mutate(random, host.value)
		}
		found, expected := plainRecord{Small: 1}, plainRecord{Small: 1}
		if random.IntN(2) == 0 {
			found.Tags, expected.Tags = []string{"x"}, []string{"x"}
		}
		isRead, err := succeeds(func() { ctx.GetJSON("key", &found) }), json.Unmarshal(host.value, &expected)
		if isRead != (err == nil) || isRead && !reflect.DeepEqual(found, expected) {
			t.Fatalf("%q gave %+v (%v), not %+v (%v)", host.value, found, isRead, expected, err)
		}
	}
}

func TestTypesThatOnlySeemPlainAreStoredAsEncodingJSONDoes(t *testing.T) {
	type withArray struct {
		Position [2]int `json:"position,omitempty"`
	}
	type withMutex struct{ Lock sync.Mutex }
	type Inner = PlainBase
	type hidden = struct{ *Inner }
	type outer struct {
		hidden
		Inner int `json:"-"`
	}
	host := &oneValue{}
	ctx := lockstep.NewContext(host, 1, 0, 0, 1)
	for _, value := range []any{withArray{}, &withMutex{}, outer{}} {
		ctx.PutJSON("key", value)
		if expected := marshalPlain(value); !bytes.Equal(host.value, expected) {
			t.Errorf("stored %s, not %s", host.value, expected)
		}
	}
	var found outer
	host.value = []byte(`{"Depth":1}`)
	if ctx.GetJSON("key", &found); found.Depth != 1 {
		t.Errorf("read %+v", found)
	}
}

func TestPlainRequestsAreCheckedLikeOthers(t *testing.T) {
	route := lockstep.JSON(func(_ *lockstep.Context, request plainRecord) (plainRecord, error) { return request, nil })
	dispatch := lockstep.Dispatch(lockstep.Routes{"a": route})
	random := rand.New(rand.NewPCG(3, 4))
	for range 10000 {
		body := mutate(random, marshalPlain(newPlainRecord(random, 1)))
		request := mutate(random, []byte(`{"a":`+string(body)+"}"))
		for _, next := range []struct {
			handler lockstep.Handler
			input   []byte
		}{{route, body}, {dispatch, request}} {
			found, err := next.handler(nil, next.input)
			// A byte order mark takes a request to the general code.
			expected, expectedErr := next.handler(nil, append([]byte("\ufeff"), next.input...))
			if !bytes.Equal(found, expected) || fmt.Sprint(err) != fmt.Sprint(expectedErr) {
				t.Fatalf("%q gave %s (%v), not %s (%v)", next.input, found, err, expected, expectedErr)
			}
		}
	}
}
