package machinetest

// This file has Lockstep's rules for messages and answers, with the same errors. A check returns the problem, or "".

import (
	"cmp"
	"encoding/hex"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"lockstep.dev/lockstep"
)

var (
	isPlain       = regexp.MustCompile(`^[\w.-]+$`).MatchString
	isRelative    = regexp.MustCompile(`^(/?$|/[^/]|\?)`).MatchString
	needsEncoding = regexp.MustCompile(`[^!-~]|[#\\]`).MatchString
	hasDots       = regexp.MustCompile(`[/\\;?#\x00]\.\.?($|[/\\;?#\x00])`).MatchString
	isToken       = regexp.MustCompile("^[\\w!#$%&'*+.^`|~-]+$").MatchString
	hasControl    = regexp.MustCompile(`[\x00-\x08\x0a-\x1f\x7f]`).MatchString
	percentEscape = regexp.MustCompile(`%[[:xdigit:]]{2}`)
)

func checkMessage(m lockstep.Message) string {
	return cmp.Or(
		unless(slices.Contains(methods, m.Method), "the method must be GET, HEAD, POST, PUT, PATCH or DELETE"),
		unless(len(m.Path) <= pathBytesMax, "the path is longer than 4 KiB"),
		unless(isRelative(m.Path), "the path must be empty, or start with one / or with ?"),
		unless(!needsEncoding(m.Path), "the path has a character that must be percent-encoded"),
		unless(!hasDots(decodedPath(m.Path)), "the path must not have the segment . or .."),
		checkHeaders(sortedHeaders(m)),
		unless(len(m.Body) <= bodyBytesMax, "the body is larger than 256 KiB"),
		unless(max(len(m.Tag), len(m.OrderKey)) <= tagBytesMax, "the tag or the order key is larger than 4 KiB"),
	)
}

func checkHeaders(headers [][2]string) string {
	problem := unless(fit(headers), "a message may have 64 headers of 16 KiB in total")
	for _, header := range headers {
		problem = cmp.Or(
			problem,
			unless(isToken(header[0]), "a header has an invalid name"),
			unless(!isReserved(header[0]), "a header is reserved, such as Host, Content-Length or Idempotency-Key"),
			unless(!hasControl(header[1]), "a header's value has a line break or another control character"),
			unless(utf8.ValidString(header[1]), "a header's value is not valid UTF-8"),
		)
	}
	return problem
}

func checkAnswer(status int, body string, headers [][2]string) string {
	return cmp.Or(
		unless(status >= statusMin && status <= statusMax, "the status must be from 100 to 999"),
		unless(fit(headers), "an answer may have 64 headers of 16 KiB in total"),
		unless(len(body) <= bodyBytesMax, "the answer is larger than 256 KiB"),
	)
}

func isReserved(header string) bool {
	name := strings.ToLower(header)
	isPrefix := func(prefix string) bool { return strings.HasPrefix(name, prefix) }
	return slices.Contains(reservedHeaders, name) || slices.ContainsFunc(reservedPrefixes, isPrefix)
}

// shown returns the start of an unknown name, as a failure shows it.
func shown(name string) string {
	return strings.ToValidUTF8(name[:min(len(name), nameBytesMax+1)], "")
}

func unless(condition bool, problem string) string {
	if condition {
		return ""
	}
	return problem
}

// decodedPath drops the query, and decodes the rest as often as any server could.
func decodedPath(target string) string {
	path, _, _ := strings.Cut(target, "?")
	for percentEscape.MatchString(path) {
		path = percentEscape.ReplaceAllStringFunc(path, func(escape string) string {
			decoded, _ := hex.DecodeString(escape[1:])
			return string(decoded)
		})
	}
	return path
}

func sortedHeaders(m lockstep.Message) (headers [][2]string) {
	for _, name := range slices.Sorted(maps.Keys(m.Headers)) {
		headers = append(headers, [2]string{name, m.Headers[name]})
	}
	return headers
}

func fit(headers [][2]string) bool {
	return len(headers) <= headersMax && headerBytes(headers) <= headerBytesMax
}

func headerBytes(headers [][2]string) (size int) {
	for _, header := range headers {
		size += len(header[0]) + len(header[1])
	}
	return size
}
