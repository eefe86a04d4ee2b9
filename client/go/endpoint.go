// The addresses of a service, their clocks, and the connections to them.

package lockstep

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// Half of the connections that a small replica or a gateway accepts.
	connectionsMax = 256
	// A replica closes an idle connection after 30 seconds.
	idleMax = 20 * time.Second
)

// The origin of this process's monotonic time.
var origin = time.Now()

type endpoint struct {
	url string
	// The server's time at the origin, in milliseconds. It starts in 1970, so the server refuses the first deadline and
	// tells its time. The local date therefore never matters.
	clock atomic.Int64
}

func parseEndpoint(address string, needsTLS bool) (*endpoint, error) {
	text, scheme := strings.TrimSpace(address), "http"
	if needsTLS {
		scheme = "https"
	}
	if !strings.Contains(text, "://") {
		text = scheme + "://" + text
	}
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.Scheme != scheme && u.Scheme != "https" || strings.ContainsAny(text, "@?#,") {
		return nil, fmt.Errorf("lockstep: endpoint %q is not HOST:PORT or an %s URL", address, scheme)
	}
	return &endpoint{url: strings.TrimRight(text, "/")}, nil
}

func (e *endpoint) setClock(milliseconds int64) {
	e.clock.Store(milliseconds - time.Since(origin).Milliseconds())
}

func (e *endpoint) serverTime(local time.Time) int64 {
	return e.clock.Load() + local.Sub(origin).Milliseconds()
}

func newTransport(config Config) (http.RoundTripper, error) {
	if config.Transport != nil {
		if config.TLSDir != "" {
			return nil, errors.New("set either TLSDir or Transport")
		}
		return config.Transport, nil
	}
	// A dial outlives the request that started it.
	dialer := &net.Dialer{Timeout: 10 * time.Second}
	transport := &http.Transport{
		DialContext:         dialer.DialContext,
		TLSHandshakeTimeout: dialer.Timeout,
		MaxConnsPerHost:     connectionsMax,
		MaxIdleConnsPerHost: connectionsMax,
		IdleConnTimeout:     idleMax,
		DisableCompression:  true,
	}
	if config.TLSDir == "" {
		return transport, nil
	}
	transport.DialTLSContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		settings, err := loadTLS(config.TLSDir)
		if err != nil {
			return nil, err
		}
		conn, err := (&tls.Dialer{NetDialer: dialer, Config: settings}).DialContext(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return alertingConn{conn.(*tls.Conn)}, nil
	}
	_, err := loadTLS(config.TLSDir)
	return transport, err
}

// forStreams returns a transport for event streams. In a pool with a limit, they would keep calls waiting.
func forStreams(calls http.RoundTripper) http.RoundTripper {
	pool, ok := calls.(*http.Transport)
	if !ok || pool.MaxConnsPerHost == 0 {
		return calls
	}
	streams := pool.Clone()
	streams.MaxConnsPerHost, streams.DisableKeepAlives = 0, true
	return streams
}

// An alertingConn leaves it to Read to report a broken connection. When a server refuses the certificate during a large
// request, the transport would otherwise report the failed write instead of the alert.
type alertingConn struct{ *tls.Conn }

func (c alertingConn) Write(data []byte) (int, error) {
	_, _ = c.Conn.Write(data)
	return len(data), nil
}

func loadTLS(directory string) (*tls.Config, error) {
	var files [3][]byte
	for i, name := range []string{"ca.crt", "tls.crt", "tls.key"} {
		content, err := os.ReadFile(filepath.Join(directory, name))
		if err != nil {
			return nil, err
		}
		files[i] = []byte(strings.TrimPrefix(string(content), "\ufeff"))
	}
	authorities := x509.NewCertPool()
	if !authorities.AppendCertsFromPEM(files[0]) {
		return nil, fmt.Errorf("%s: ca.crt has no certificate", directory)
	}
	own, err := tls.X509KeyPair(files[1], files[2])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", directory, err)
	}
	return &tls.Config{RootCAs: authorities, Certificates: []tls.Certificate{own}}, nil
}

// isCertificateError reports whether one side has refused the other's certificate.
func isCertificateError(err error) bool {
	var ours *tls.CertificateVerificationError
	return errors.As(err, &ours) || isRefusal(err)
}

// The TLS alerts with which a server refuses a certificate: handshake_failure (for a missing one in TLS 1.2),
// bad_certificate to certificate_unknown, unknown_ca, access_denied, decrypt_error and certificate_required.
var refusals = []tls.AlertError{40, 42, 43, 44, 45, 46, 48, 49, 51, 116}

func isRefusal(err error) bool {
	var theirs *net.OpError
	// The type of a received alert is private, but it has the same text.
	return errors.As(err, &theirs) && theirs.Op == "remote error" &&
		slices.ContainsFunc(refusals, func(alert tls.AlertError) bool { return alert.Error() == theirs.Err.Error() })
}

// mayBeRefused reports whether the server may still refuse the handshake, in which case it reads no request. In TLS
// 1.3, the client finishes the handshake before the server has checked its certificate.
func mayBeRefused(info httptrace.GotConnInfo) bool {
	conn, ok := info.Conn.(interface{ ConnectionState() tls.ConnectionState })
	return ok && !info.Reused && conn.ConnectionState().Version == tls.VersionTLS13
}
