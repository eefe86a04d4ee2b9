package lockstep

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"strings"
	"testing"
	"time"

	"lockstep.dev/client/lockstep/receipt"
)

// serve returns a client whose server answers with this reply, and the bodies that the server receives.
func serve(t *testing.T, reply string) (*Client, chan string) {
	bodies := make(chan string, 100)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		bodies <- string(body)
		io.WriteString(w, reply)
	}))
	t.Cleanup(server.Close)
	client, err := New(Config{Endpoints: []string{server.URL}})
	if err != nil {
		t.Fatal(err)
	}
	return client, bodies
}

func TestLargeIntegersStayExact(t *testing.T) {
	const text = `{"n":18446744073709551615}`
	client, _ := serve(t, text+"\n")
	var reply, payload map[string]any
	event := Event{Payload: []byte(text)}
	if err := errors.Join(client.Call(t.Context(), "r", nil, &reply), event.Decode(&payload)); err != nil {
		t.Fatal(err)
	}
	if want := json.Number("18446744073709551615"); reply["n"] != want || payload["n"] != want {
		t.Errorf("got %v and %v", reply, payload)
	}
}

func TestReplyIsExactlyOneValue(t *testing.T) {
	for _, text := range []string{"", "1 2", "{}}", "[]]", "{} x"} {
		client, _ := serve(t, text)
		if err := client.Query(t.Context(), "r", nil, new(any)); !errors.As(err, new(*ReplyError)) {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

type text []byte

func (t text) MarshalText() ([]byte, error) { return t, nil }

func TestInvalidUTF8IsNotSent(t *testing.T) {
	type inner struct{ Name string }
	client, bodies := serve(t, "1")
	for _, body := range []any{
		"a\xff",
		[]any{&inner{"\xff"}},
		struct{ inner }{inner{"\xff"}},
		map[string]int{"\xff": 1},
		map[string]string{"a": "\ufffd\xff"},
		text("\xff"),
		json.RawMessage("\"\xff\""),
	} {
		if err := client.Call(t.Context(), "r", body, nil); err == nil || !strings.Contains(err.Error(), "UTF-8") {
			t.Errorf("%#v: got %v", body, err)
		}
	}
	if client.Query(t.Context(), "\xff", nil, nil) == nil || len(bodies) != 0 {
		t.Errorf("%d requests were sent", len(bodies))
	}
}

func TestBodies(t *testing.T) {
	type partial struct {
		Name    string
		Skipped string `json:"-"`
		private string
	}
	client, bodies := serve(t, "1")
	for _, it := range []struct {
		body any
		want string
	}{
		{nil, `{}`},
		{map[string]any(nil), `{}`},
		{(*partial)(nil), `{}`},
		{json.RawMessage("null"), `null`},
		{"\ufffd", "\"\ufffd\""},
		{`\ufffd`, `"\\ufffd"`},
		{json.RawMessage(`"\ufffd"`), `"\ufffd"`},
		{[]any{"\ufffd", []byte{0xff}, nil}, "[\"\ufffd\",\"/w==\",null]"},
		{partial{"\ufffd", "\xff", "\xff"}, "{\"Name\":\"\ufffd\"}"},
	} {
		if err := client.Call(t.Context(), "r", it.body, nil); err != nil {
			t.Errorf("%#v: %v", it.body, err)
		} else if got := <-bodies; got != `{"r":`+it.want+`}` {
			t.Errorf("%#v: sent %s", it.body, got)
		}
	}
}

// alerting is a transport that gets a connection, and then a TLS alert.
type alerting struct {
	net.Conn
	version  uint16
	isReused bool
	alert    tls.AlertError
}

func (a alerting) ConnectionState() tls.ConnectionState {
	return tls.ConnectionState{Version: a.version}
}

func (a alerting) RoundTrip(r *http.Request) (*http.Response, error) {
	trace := httptrace.ContextClientTrace(r.Context())
	trace.GetConn(r.Host)
	trace.GotConn(httptrace.GotConnInfo{Conn: a, Reused: a.isReused})
	return nil, &net.OpError{Op: "remote error", Err: a.alert}
}

func TestOnlyAnAlertThatEndsTheHandshakeIsCertain(t *testing.T) {
	const badRecordMAC, expired = 20, 45
	for name, it := range map[string]struct {
		transport alerting
		verifier  *receipt.Verifier
		isCertain bool
	}{
		"handshake":         {alerting{version: tls.VersionTLS13, alert: expired}, nil, true},
		"other alert":       {alerting{version: tls.VersionTLS13, alert: badRecordMAC}, nil, false},
		"used connection":   {alerting{version: tls.VersionTLS13, alert: expired, isReused: true}, nil, false},
		"renegotiation":     {alerting{version: tls.VersionTLS12, alert: expired}, nil, false},
		"untrusted gateway": {alerting{version: tls.VersionTLS13, alert: expired}, &receipt.Verifier{}, false},
	} {
		endpoints := []string{"https://127.0.0.1:1"}
		client, err := New(Config{Endpoints: endpoints, Transport: it.transport, Verifier: it.verifier, Timeout: time.Second})
		if err != nil {
			t.Fatal(err)
		}
		if err := client.Call(t.Context(), "r", nil, nil); errors.As(err, new(*UnavailableError)) != it.isCertain {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestResultReplacesThePreviousOne(t *testing.T) {
	client, _ := serve(t, "data: {\"result\":{\"a\":1}}\n\ndata: {\"result\":{\"b\":2}}\n\n")
	live, err := client.Subscribe(t.Context(), "r", nil)
	if err != nil {
		t.Fatal(err)
	}
	var reply map[string]int
	if err := errors.Join(live.Next(&reply), live.Next(&reply)); err != nil || len(reply) != 1 || reply["b"] != 2 {
		t.Errorf("got %v and %v", reply, err)
	}
	live.Close()
	if err := live.Next(&reply); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v after Close", err)
	}
}

func TestVerifierExcludesSubscriptions(t *testing.T) {
	client, bodies := serve(t, "data: {\"result\":1}\n\n")
	client.verifier = &receipt.Verifier{}
	if _, err := client.Subscribe(t.Context(), "r", nil); err == nil || len(bodies) != 0 {
		t.Errorf("got %v after %d requests", err, len(bodies))
	}
}

func TestRejectionInAReceiptHasItsStatus(t *testing.T) {
	const rejection = `{"lockstep.status":409,"body":{"a":1}}`
	if status, body := splitRejection("rejected", []byte(rejection)); status != 409 || string(body) != `{"a":1}` {
		t.Errorf("got %d and %s", status, body)
	}
	for _, it := range [][2]string{{"trapped", rejection}, {"rejected", rejection + "}"}, {"rejected", "text"}} {
		if status, detail := splitRejection(it[0], []byte(it[1])); status != 0 || string(detail) != it[1] {
			t.Errorf("%v: got %d and %s", it, status, detail)
		}
	}
}
