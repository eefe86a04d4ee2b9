// Checks the verifier against the published vectors, which the Rust implementation has made.

package receipt

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
)

type facts struct {
	Query, HasCurrentSigners bool
	Key, Body, Reply         string
	Failure                  Failure
	Epoch, Height            uint64
}

type vector struct {
	Name         string
	KnownChanges int
	Receipt      json.RawMessage
	Proves       *facts
}

var published = func() (file struct {
	Genesis json.RawMessage
	Epochs  struct {
		Version      int
		ServiceID    string
		EpochChanges []string
	}
	FailureCodes map[string]Failure
	Vectors      []vector
}) {
	if err := json.Unmarshal(must(os.ReadFile("../../../docs/reference/receipt-vectors.json")), &file); err != nil {
		panic(err)
	}
	return file
}()

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func knowing(changes int) *Verifier {
	epochs := published.Epochs
	epochs.EpochChanges = epochs.EpochChanges[:changes]
	return must(NewVerifier(published.Genesis, must(json.Marshal(epochs))))
}

func named(name string) []byte {
	return published.Vectors[slices.IndexFunc(published.Vectors, func(v vector) bool { return v.Name == name })].Receipt
}

func TestVectors(t *testing.T) {
	for _, v := range published.Vectors {
		switch p, err := knowing(v.KnownChanges).Verify(v.Receipt); {
		case v.Proves == nil:
			if !errors.Is(err, ErrInvalid) {
				t.Errorf("%s: proves %+v", v.Name, p)
			}
		case err != nil:
			t.Errorf("%s: %v", v.Name, err)
		case *v.Proves != facts{p.Query, p.HasCurrentSigners, p.Key, string(p.Body), string(p.Reply), p.Failure, p.Epoch, p.Height}:
			t.Errorf("%s: proves %+v, not %+v", v.Name, p, v.Proves)
		}
	}
}

func TestFailureNames(t *testing.T) {
	for name, code := range published.FailureCodes {
		if code.String() != name {
			t.Errorf("%d is %s, not %s", code, name, code)
		}
	}
}

func TestVerifierRemembersChanges(t *testing.T) {
	verifier, forged := knowing(0), named("block after its epoch")
	must(verifier.Verify(forged))
	must(verifier.Verify(named("replaced voter")))
	if _, err := verifier.Verify(forged); err == nil {
		t.Error("the voters of an ended epoch can still sign")
	}
}

func TestNoByteCanBeAlteredOrDropped(t *testing.T) {
	for _, name := range []string{"five voters", "two replies in the middle of a block"} {
		file := string(named(name))
		for digits := range strings.SplitSeq(file, `"`) {
			field, err := hex.DecodeString(digits)
			for i := 0; err == nil && i < len(field); i++ {
				for _, altered := range [][]byte{field[:i], slices.Concat(field[:i], []byte{^field[i]}, field[i+1:])} {
					forged := strings.Replace(file, digits, hex.EncodeToString(altered), 1)
					if _, err := knowing(0).Verify([]byte(forged)); err == nil {
						t.Fatalf("accepted %s", forged)
					}
				}
			}
		}
	}
}
