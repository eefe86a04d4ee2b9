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
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
)

const (
	requestBytesMax = 1 << 20
	// The largest reply fits together with its receipt.
	responseBytesMax = 16 << 20
)

// The media types of a reply. Any other shows that a proxy has answered.
var replyTypes = []string{"", "application/json", "application/octet-stream", "text/plain"}

type request struct {
	isCall   bool
	key      string
	isOwnKey bool
	body     []byte
	receipt  *[]byte
}

func tooLarge() error {
	return &RefusedError{Code: "request_too_large", Message: "the request is larger than 1 MiB"}
}

// setHeaders names the user, and makes every other service refuse the request.
func (a attempt) setHeaders(request *http.Request) {
	if a.authorization != nil {
		request.Header.Set("Authorization", *a.authorization)
	}
	if a.service != nil {
		request.Header.Set(serviceHeader, *a.service)
	}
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
	a.setHeaders(post)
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
	reply, f := read(response)
	if f == nil {
		f = c.service.confirm(response)
	}
	return reply, f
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
		if mediaType, _, _ := strings.Cut(response.Header.Get("Content-Type"), ";"); !slices.Contains(replyTypes, mediaType) {
			return nil, page(response)
		}
		return body, nil
	}
	f := &failure{status: status, isReplayed: response.Header.Get("Idempotent-Replayed") == "true"}
	var mark struct {
		MayHaveExecuted *bool `json:"may_have_executed"`
	}
	if json.Unmarshal(body, f) != nil || json.Unmarshal(body, &mark) != nil || mark.MayHaveExecuted == nil {
		return nil, page(response)
	}
	return body, f
}

// page describes the response of a proxy, which may have passed the request on.
func page(response *http.Response) *failure {
	message := "status " + strconv.Itoa(response.StatusCode) + " from a proxy or another server"
	return &failure{status: response.StatusCode, Code: codeOfPage, Message: message, MayHaveExecuted: true}
}
