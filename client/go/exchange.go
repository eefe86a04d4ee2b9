// One HTTP request and its response.

package lockstep

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"sync/atomic"
)

const (
	requestBytesMax = 1 << 20
	// The largest reply fits together with its receipt.
	responseBytesMax = 16 << 20
)

type request struct {
	isCall   bool
	key      string
	isOwnKey bool
	body     []byte
	receipt  *[]byte
}

// send returns the body of the response, also together with a failure.
func (c *Client) send(ctx context.Context, a attempt, r *request) ([]byte, *failure) {
	ctx, cancel := context.WithTimeout(ctx, a.patience)
	defer cancel()
	// Only a transport that reports these steps can show that it has sent nothing.
	var isTraced, isConnected, isInHandshake atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { isTraced.Store(true) },
		GotConn: func(info httptrace.GotConnInfo) { isInHandshake.Store(!isConnected.Swap(true) && mayBeRefused(info)) },
	})
	path := "/v1/query"
	if r.isCall {
		path = "/v1/call"
	}
	// The transport cannot rewind this body. It would otherwise repeat a request with a key, and hide that attempt.
	body := io.NopCloser(bytes.NewReader(r.body))
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, a.endpoint.url+path, body)
	if err != nil {
		return nil, &failure{cause: err}
	}
	post.ContentLength = int64(len(r.body))
	if r.isCall {
		post.Header.Set("Idempotency-Key", r.key)
		post.Header.Set("Lockstep-Deadline", strconv.FormatInt(a.endpoint.serverTime(a.start.Add(attemptLife)), 10))
	}
	if c.verifier != nil {
		post.Header.Set("Lockstep-Receipt", "true")
	}
	response, err := c.transport.RoundTrip(post)
	if err != nil {
		// A gateway that the client does not trust could send the alert after it has read the request.
		isRefused := isInHandshake.Load() && isRefusal(err) && c.verifier == nil
		return nil, &failure{cause: err, MayHaveExecuted: isConnected.Load() && !isRefused || !isTraced.Load()}
	}
	return read(response)
}

func read(response *http.Response) ([]byte, *failure) {
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, responseBytesMax+1))
	if len(body) > responseBytesMax {
		err = errors.New("the response is larger than 16 MiB")
	}
	if err != nil {
		return nil, &failure{cause: err, MayHaveExecuted: true}
	}
	status := response.StatusCode
	if status == http.StatusOK {
		return body, nil
	}
	isReplayed := response.Header.Get("Idempotent-Replayed") == "true"
	f := &failure{status: status, isReplayed: isReplayed, MayHaveExecuted: true}
	if json.Unmarshal(body, f) != nil || f.Code == "" {
		// A proxy has answered, perhaps after it had passed the request on.
		f = &failure{status: status, Code: "unexpected_response", Message: response.Status, MayHaveExecuted: true}
	}
	return body, f
}
