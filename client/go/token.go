// The bearer token of a user, and its renewal.

package lockstep

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"strings"
	"sync/atomic"
)

// A Token is the source of a user's bearer token. The zero value sends none. Printing a Token does not reveal it.
type Token struct {
	ask     func(ctx context.Context, renew bool) (string, error)
	isFixed bool
}

// TokenString returns a [Token] that never changes.
func TokenString(token string) Token {
	return Token{ask: func(context.Context, bool) (string, error) { return token, nil }, isFixed: true}
}

// TokenFunc returns a [Token] for which the client calls ask before each attempt, possibly from several goroutines. An
// empty result sends no token. If ask returns a token that the service has refused, the client calls it again with
// renew. It must return when the context ends. Its error ends the request.
func TokenFunc(ask func(ctx context.Context, renew bool) (string, error)) Token {
	return Token{ask: ask}
}

// A user has the issuer and the subject that a token claims. Only the service checks them.
type user struct{ issuer, subject string }

// userOf returns the zero value for a guest, and for a token that is no JWT.
func userOf(header *string) user {
	if header == nil {
		return user{}
	}
	_, rest, _ := strings.Cut(*header, ".")
	encoded, _, _ := strings.Cut(rest, ".")
	payload, err := base64.RawURLEncoding.DecodeString(strings.TrimRight(encoded, "="))
	// Unlike the fields of a struct, the keys of a map are case-sensitive.
	var claims map[string]json.RawMessage
	if err != nil || json.Unmarshal(payload, &claims) != nil || claims["sub"] == nil {
		return user{}
	}
	return user{string(claims["iss"]), string(claims["sub"])}
}

// credentials provide the header Authorization. A header is a pointer, so that fmt prints only its address.
type credentials struct {
	token            Token
	refused, renewed atomic.Pointer[string]
	renewals         atomic.Uint64
	// Holds a value during a renewal.
	renewing chan struct{}
}

// current returns the header for an attempt, or nil for a guest.
func (c *credentials) current(ctx context.Context) (*string, error) {
	renewals := c.renewals.Load()
	header, err := c.ask(ctx, false)
	if refused := c.refused.Load(); header == nil || refused == nil || *header != *refused {
		return header, err
	}
	// Requests share a renewal, because a provider may accept a refresh token only once.
	select {
	case c.renewing <- struct{}{}:
		defer func() { <-c.renewing }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if renewals == c.renewals.Load() {
		if header, err = c.ask(ctx, true); err != nil {
			return nil, err
		}
		c.renewed.Store(header)
		c.renewals.Add(1)
	}
	return c.renewed.Load(), nil
}

// refuse notes that the service has refused a header, and reports whether the next one may differ.
func (c *credentials) refuse(header *string) bool {
	if c.token.ask == nil || c.token.isFixed {
		return false
	}
	c.refused.Store(header)
	return true
}

func (c *credentials) ask(ctx context.Context, renew bool) (*string, error) {
	if c.token.ask == nil {
		return nil, nil
	}
	token, err := c.token.ask(ctx, renew)
	if err != nil || token == "" {
		return nil, err
	}
	// The error of a transport could quote the token.
	if token = strings.TrimSpace(token); !isVisible(token) {
		return nil, errors.New("a token must be a string of visible ASCII characters")
	}
	header := "Bearer " + token
	return &header, nil
}
