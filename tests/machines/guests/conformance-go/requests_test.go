package main

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/quick"
	"time"

	"lockstep.dev/lockstep"
)

type line struct {
	Count uint8 `json:"count" lockstep:"required"`
}

type payment struct {
	Amount int64            `json:"amount"`
	Lines  []line           `json:"lines"`
	Named  map[string]*line `json:"named"`
	Extra  any              `json:"extra"`
	Raw    json.RawMessage  `json:"raw"`
}

func echoing[T any]() lockstep.Handler {
	echo := lockstep.JSON(func(_ *lockstep.Context, request T) (T, error) { return request, nil })
	return lockstep.Dispatch(lockstep.Routes{"r": echo})
}

// expectResults requires that the reply or the error for each body contains the given text.
func expectResults[T any](t *testing.T, results map[string]string) {
	t.Helper()
	for body, want := range results {
		reply, err := echoing[T]()(nil, []byte(`{"r":`+body+`}`))
		if got := fmt.Sprint(string(reply), err); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", body, got, want)
		}
	}
}

func TestRequestsOfReleasedProgramsAreAccepted(t *testing.T) {
	expectResults[payment](t, map[string]string{
		`{}`:              `{"amount":0,`,
		`null`:            `{"amount":0,`,
		`{"amount":null}`: `{"amount":0,`,
		`{"AMOUNT":7}`:    `{"amount":7,`,
		" {\t\"extra\" : {\"a\":[ ],\"A\":{ }} ,\r\n\"amount\" : -1 } ": `"extra":{"A":{},"a":[]}`,
	})
	expectResults[struct{ Id, ID int }](t, map[string]string{`{"ID":1,"Id":2}`: `{"Id":2,"ID":1}`})
}

func TestTwoKeysForOneFieldAreRejected(t *testing.T) {
	expectResults[payment](t, map[string]string{
		`{"amount":1,"AMOUNT":1000}`:               "request.AMOUNT repeats the field amount",
		`{"amount":1,"amount":1000}`:               "request.amount repeats the field amount",
		`{"amount":1,"\u0061mount":1000}`:          "request.amount repeats the field amount",
		`{"lines":[],"lineſ":[]}`:                  "request.lineſ repeats the field lines",
		`{"lines":[{"count":1,"Count":2}]}`:        "request.lines[0].Count repeats the field count",
		`{"named":{"a":{"count":1,"Count":2}}}`:    "request.named.a.Count repeats the field count",
		`{"amount":1},"r":{"amount":1000}`:         "expected a JSON object with one of these keys",
		`{"amount":1,}`:                            "invalid character '}'",
		`{},"r":{}                               `: "expected a JSON object with one of these keys",
	})
}

func TestRequiredFieldMustHaveAValue(t *testing.T) {
	expectResults[line](t, map[string]string{
		`{"COUNT":0}`:    `{"count":0}`,
		`{}`:             "request.count is missing",
		`null`:           "request.count is missing",
		`{"count":null}`: "request.count must not be null",
	})
	expectResults[payment](t, map[string]string{
		`{"lines":[{"count":1},{}]}`: "request.lines[1].count is missing",
		`{"lines":[null]}`:           "request.lines[0].count is missing",
		`{"named":{"a":{}}}`:         "request.named.a.count is missing",
		`{"named":{"a":null}}`:       `"named":{"a":null}`,
	})
	expectResults[struct {
		At   time.Time `lockstep:"required"`
		List []int     `lockstep:"required"`
	}](t, map[string]string{
		`{"At":"2030-01-01T00:00:00Z","List":null}`: `"List":null`,
		`{"At":null}`:       "request.At must not be null",
		`{"List":[1,null]}`: "request.List[1] must not be null",
	})
}

func TestTextCannotHideOrFakeAKey(t *testing.T) {
	handler := echoing[payment]()
	property := func(picks []uint8) bool {
		text := ""
		for _, pick := range picks {
			text += []string{`"`, `\`, `{`, `}`, `[`, `]`, `,`, `:`, ` `, `"amount":1`}[pick%10]
		}
		value, _ := json.Marshal(map[string]any{text: []any{text, 1.5e300, true, nil}})
		start := fmt.Sprintf(`{"r":{"extra":%s,"raw":%[1]s,"amount":1`, value)
		_, once := handler(nil, []byte(start+`}}`))
		_, twice := handler(nil, []byte(start+`,"amount":2}}`))
		return once == nil && strings.Contains(fmt.Sprint(twice), "repeats the field amount")
	}
	if err := quick.Check(property, nil); err != nil {
		t.Error(err)
	}
}

func expectSchemas[T any](t *testing.T, parts ...string) {
	t.Helper()
	got := string((&lockstep.Application{Apply: echoing[T]()}).Describe())
	for _, part := range parts {
		if !strings.Contains(got, part) {
			t.Errorf("%s lacks %s", got, part)
		}
	}
}

func TestRequestSchemaRequiresWhatTheRouteRequires(t *testing.T) {
	type pair struct {
		A bool
		B bool `json:",omitempty" lockstep:"required"`
	}
	properties := `"properties":{"A":{"type":"boolean"},"B":{"type":"boolean"}}`
	expectSchemas[pair](t,
		`"r":{"reply":{"$ref":"#/$defs/pair"},"request":{"$ref":"#/$defs/pairInput"}}`,
		`"pair":{`+properties+`,"required":["A"]`,
		`"pairInput":{"additionalProperties":false,`+properties+`,"required":["B"]`)
}

func TestSchemaHasTheRangeOfANumber(t *testing.T) {
	expectSchemas[uint8](t, `{"format":"uint64","maximum":255,"minimum":0,"type":"integer"}`)
	expectSchemas[uint32](t, `"maximum":4294967295,"minimum":0,`)
	expectSchemas[int16](t, `{"format":"int64","maximum":32767,"minimum":-32768,"type":"integer"}`)
	expectSchemas[int64](t, `{"format":"int64","type":"integer"}`)
	expectSchemas[uint64](t, `{"format":"uint64","minimum":0,"type":"integer"}`)
	expectSchemas[float32](t, `{"format":"float","type":"number"}`)
}

func TestAnswerIgnoresUnknownFields(t *testing.T) {
	var read payment
	answer := lockstep.Answer{Body: []byte(`{"new":["\ud800"],"amount":7,"lines":[{"new":{}}]}`)}
	if err := answer.JSON(&read); err != nil || read.Amount != 7 || len(read.Lines) != 1 {
		t.Errorf("got %v, %v", read, err)
	}
	answer.Body = []byte(`{"extra":{"\ud800":1}}`)
	if err := answer.JSON(&read); !strings.Contains(fmt.Sprint(err), "body.extra is not valid Unicode") {
		t.Errorf("got %v", err)
	}
}
