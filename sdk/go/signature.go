package lockstep

// This file computes and verifies message authentication codes.

import (
	"encoding/base64"
	"encoding/hex"
	"strings"
)

// A Hash is the hash function of an HMAC.
type Hash string

// The hash functions.
const (
	SHA1   Hash = "sha1"
	SHA256 Hash = "sha256"
	SHA512 Hash = "sha512"
)

// HMAC returns the HMAC of the data. The host computes it, in far fewer steps than package crypto/hmac would take.
func (c *Context) HMAC(hash Hash, key, data []byte) []byte {
	return c.live().(WebHost).HMAC(hash, key, data)
}

// VerifyHMAC tells whether a signature is the HMAC of the data, as bytes or in hexadecimal or base64. The comparison
// takes constant time. The result is false if the key is empty, or if the signature is empty or malformed.
func (c *Context) VerifyHMAC(hash Hash, key, data []byte, signature string) bool {
	if len(key) == 0 || signature == "" {
		return false
	}
	code := c.HMAC(hash, key, data)
	given, err := decodeSignature(signature, len(code))
	if err != nil || len(given) != len(code) {
		return false
	}
	// Package crypto/subtle would add its initialization to every program.
	var difference byte
	for index := range code {
		difference |= code[index] ^ given[index]
	}
	return difference == 0
}

// decodeSignature tells the three forms apart by their lengths.
func decodeSignature(signature string, size int) ([]byte, error) {
	// The decoder skips line breaks, so they become a character that it refuses.
	standard := strings.NewReplacer("-", "+", "_", "/", "\r", " ", "\n", " ")
	switch {
	case len(signature) == size:
		return []byte(signature), nil
	case len(signature) == 2*size:
		return hex.DecodeString(signature)
	case strings.HasSuffix(signature, "="):
		return base64.StdEncoding.DecodeString(standard.Replace(signature))
	}
	return base64.RawStdEncoding.DecodeString(standard.Replace(signature))
}
