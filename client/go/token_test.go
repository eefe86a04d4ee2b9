package lockstep

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func withToken(t *testing.T, token Token, timeout time.Duration) *Client {
	client, err := New(Config{Endpoints: []string{"127.0.0.1:1"}, Token: token, Timeout: timeout})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func TestRequestsShareARenewal(t *testing.T) {
	var asked, done sync.WaitGroup
	var renewals atomic.Int32
	client := withToken(t, TokenFunc(func(_ context.Context, renew bool) (string, error) {
		if renew {
			return fmt.Sprint("new", renewals.Add(1)), nil
		}
		asked.Done()
		asked.Wait()
		return "old", nil
	}), 0)
	refused := "Bearer old"
	client.credentials.refuse(&refused)
	asked.Add(4)
	done.Add(4)
	for range 4 {
		go func() {
			defer done.Done()
			if header, err := client.credentials.current(t.Context()); err != nil || *header != "Bearer new1" {
				t.Errorf("got another token, or %v", err)
			}
		}()
	}
	done.Wait()
}

func TestTimeoutEndsTheTokenFunction(t *testing.T) {
	client := withToken(t, TokenFunc(func(ctx context.Context, _ bool) (string, error) {
		<-ctx.Done()
		return "", ctx.Err()
	}), 20*time.Millisecond)
	err := client.Call(t.Context(), "r", nil, nil)
	if !errors.As(err, new(*UnavailableError)) || !strings.Contains(err.Error(), "token") {
		t.Errorf("got %v", err)
	}
}

func TestPrintingHidesTheToken(t *testing.T) {
	config := Config{Endpoints: []string{"127.0.0.1:1"}, Token: TokenString("secret value")}
	_, err := New(config)
	if err == nil {
		t.Error("the invalid token was accepted")
	}
	client := withToken(t, TokenFunc(func(context.Context, bool) (string, error) { return "secret", nil }), 0)
	header, _ := client.credentials.current(t.Context())
	client.credentials.refuse(header)
	for _, verb := range []string{"%+v", "%#v", "%s"} {
		for _, value := range []any{config, err, client, attempt{authorization: header}} {
			if text := fmt.Sprintf(verb, value); strings.Contains(text, "secret") {
				t.Errorf("%s gives %s", verb, text)
			}
		}
	}
}
