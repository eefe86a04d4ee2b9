package main

import (
	"encoding/json"
	"net/netip"
	"strings"
	"testing"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

// A new field in the released type would break this conversion, as it would a literal without field names.
var _ = lockstep.Machine(struct {
	Apply, Query lockstep.Handler
	OnTimer      func(*lockstep.Context, string) error
	Migrate      func(*lockstep.Context) error
}{})

func TestNewCodeGetsTheAnswerThatHadNoHandler(t *testing.T) {
	service := machinetest.StartApplication(t, machine.Application(), "mail")
	if _, err := service.Call(`{"run":{"ops":["send mail t"]}}`); err != nil {
		t.Fatal(err)
	}
	if err := service.Answer(1, 200, ""); err == nil || !strings.Contains(err.Error(), "no OnAnswer handler") {
		t.Fatalf("got %v", err)
	}
	if service.UpgradeApplication(application()) != nil || service.Advance(time.Millisecond) != nil {
		t.Fatal("the new code failed")
	}
	if len(service.Events) != 1 {
		t.Fatalf("got %v", service.Events)
	}
}

func TestBackfillStepConvertsOneKey(t *testing.T) {
	service := machinetest.StartApplication(t, application())
	if _, err := service.Call(`{"run":{"ops":["fill n 2","backfill mark n"]}}`); err != nil {
		t.Fatal(err)
	}
	if err := service.StepBackfill("mark"); err != nil || service.Store["n0"] != "!" || service.Store["n1"] != "" {
		t.Fatalf("got %v, %v", service.Store, err)
	}
}

func TestDescriptionCallsNoHandler(t *testing.T) {
	raw := func(*lockstep.Context, []byte) ([]byte, error) { panic("called") }
	routes := lockstep.Dispatch(lockstep.Routes{"a": raw, "b": lockstep.Doc("Text.", raw)})
	wrapped := lockstep.Wrap(routes, func(lockstep.Handler) lockstep.Handler { return raw })
	for want, app := range map[string]lockstep.Application{
		`{}`: {Apply: raw},
		`{"$defs":{},"queries":{"a":{},"b":{"description":"Text."}}}`: {Apply: raw, Query: wrapped},
	} {
		if got := string(app.Describe()); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

type chain[T any] struct {
	Value T
	Next  *chain[T]
}

func TestSchemaFollowsEncodingJSON(t *testing.T) {
	type embedded struct{ Inner bool }
	type request struct {
		*embedded
		When    time.Time       `json:"when,omitzero"`
		Quoted  int             `json:",string"`
		Skipped int             `json:"-"`
		Raw     json.RawMessage `json:",omitempty"`
		Bytes   []byte
		Address netip.Addr
		Flags   chain[bool]
	}
	handler := lockstep.JSON(func(*lockstep.Context, request) (chain[request], error) { panic("called") })
	app := lockstep.Application{Apply: lockstep.Dispatch(lockstep.Routes{"r": handler})}
	for _, part := range []string{
		`"r":{"reply":{"$ref":"#/$defs/chain"},"request":{"$ref":"#/$defs/requestInput"}}`,
		`"Next":{"anyOf":[{"$ref":"#/$defs/chain2"},{"type":"null"}]},"Value":{"type":"boolean"}`,
		`"Address":{"type":"string"},"Bytes":{"anyOf":[{"contentEncoding":"base64"`,
		`"Inner":{"type":"boolean"},"Quoted":{"type":"string"},"Raw":{},"when":{"format":"date-time"`,
		`"required":["Quoted","Bytes","Address","Flags"]`,
	} {
		if got := string(app.Describe()); !strings.Contains(got, part) {
			t.Errorf("%s lacks %s", got, part)
		}
	}
}
