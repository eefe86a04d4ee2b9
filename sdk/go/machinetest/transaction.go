package machinetest

import (
	"maps"
	"slices"
	"strings"

	"lockstep.dev/lockstep"
)

const (
	keyBytesMax       = 4 << 10
	valueBytesMax     = 1028 << 10
	replyBytesMax     = 1056 << 10
	writeBytesMax     = 4 << 20
	migrationBytesMax = 64 << 20
	changeOverhead    = 64
	scanBytesMax      = 1 << 20
	topicBytesMax     = 128
	payloadBytesMax   = 256 << 10
	timerNameBytesMax = 1 << 10
	timersMax         = 1 << 18
)

// A transaction is the host of one call. It works on a copy of the state.
type transaction struct {
	service   *Service
	store     map[string]string
	deadlines map[string]uint64
	events    []Event
	bytes     int
	bytesMax  int // 0 in a query.
	failure   *Failure
}

func (t *transaction) Get(key string) ([]byte, bool) {
	if value, ok := t.store[key]; ok {
		return []byte(value), true
	}
	return nil, false
}

func (t *transaction) Put(key string, value []byte) {
	t.change(len(key) + len(value))
	t.require(len(key) <= keyBytesMax, "key_too_large")
	t.require(len(value) <= valueBytesMax, "value_too_large")
	t.store[key] = string(value)
}

func (t *transaction) Delete(key string) {
	t.change(len(key))
	delete(t.store, key)
}

func (t *transaction) Scan(start string, end *string, limit uint32) (page []lockstep.Entry) {
	size := 0
	for _, key := range slices.Sorted(maps.Keys(t.store)) {
		if key >= start && (end == nil || key < *end) && len(page) < int(limit) && size <= scanBytesMax {
			page = append(page, lockstep.Entry{Key: key, Value: []byte(t.store[key])})
			size += len(key) + len(t.store[key])
		}
	}
	return page
}

func (t *transaction) Emit(topic string, payload []byte) {
	t.change(len(topic) + len(payload))
	visible := !strings.ContainsFunc(topic, func(r rune) bool { return r < '!' || r > '~' })
	t.require(visible && topic != "" && len(topic) <= topicBytesMax && len(payload) <= payloadBytesMax, "invalid_event")
	t.events = append(t.events, Event{topic, string(payload)})
}

func (t *transaction) SetTimer(name string, delayMillis uint64) {
	t.CancelTimer(name)
	t.deadlines[name] = t.service.clock + max(delayMillis, 1)
}

func (t *transaction) CancelTimer(name string) {
	t.change(len(name))
	t.require(len(name) <= timerNameBytesMax, "key_too_large")
	delete(t.deadlines, name)
}

func (t *transaction) Log(text string) { t.service.Logs = append(t.service.Logs, text) }

func (t *transaction) change(size int) {
	t.require(t.bytesMax > 0, "read_only")
	t.bytes += changeOverhead + size
	t.require(t.bytes <= t.bytesMax, "writes_too_large")
}

func (t *transaction) require(condition bool, code string) {
	if !condition {
		t.failure = &Failure{Code: code}
		panic(t.failure)
	}
}
