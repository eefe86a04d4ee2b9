// Package receipt verifies the receipts of a Lockstep service with the Byzantine fault model, without contacting it.
// docs/reference/receipts.md specifies the encoding and the rules.
package receipt

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
)

// ErrInvalid is wrapped by the error for a receipt that proves nothing.
var ErrInvalid = errors.New("invalid receipt")

// Proven is what a valid receipt proves. Compare Query, Key and Body with the request that you expect.
type Proven struct {
	// Query is false for a call.
	Query bool
	// Key is the call's idempotency key, if it had one.
	Key  string
	Body []byte
	// Failure is 0 if the request succeeded.
	Failure Failure
	// Reply is the machine's reply, or the detail of the failure.
	Reply []byte
	// Epoch and Height name the block that returned the result. An earlier one may have executed a repeated call.
	Epoch, Height uint64
	// HasCurrentSigners is false if the faulty voters of the newest known epoch and the removed voters could have made
	// the receipt together, at any time.
	HasCurrentSigners bool
}

// A Verifier knows the voters of one service, and learns membership changes from receipts. It is safe for concurrent
// use.
type Verifier struct {
	service []byte
	mutex   sync.Mutex
	history history
}

// Load reads genesis.json from a credentials directory, and epochs.json if it exists. It needs no key.
func Load(directory string) (*Verifier, error) {
	genesis, err := os.ReadFile(filepath.Join(directory, "genesis.json"))
	if err != nil {
		return nil, err
	}
	epochs, err := os.ReadFile(filepath.Join(directory, "epochs.json"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return NewVerifier(genesis, epochs)
}

// NewVerifier takes the content of genesis.json, and that of epochs.json or nil.
func NewVerifier(genesis, epochs []byte) (*Verifier, error) {
	var first struct {
		ServiceID  hexBytes
		FaultModel string
		Voters     []hexBytes
	}
	if err := parse(genesis, &first); err != nil {
		return nil, fmt.Errorf("genesis.json: %w", err)
	}
	if first.FaultModel != "Byzantine" || len(first.ServiceID) != idSize || len(first.Voters) < votersMin {
		return nil, errors.New("genesis.json does not describe a service with the Byzantine fault model")
	}
	v := &Verifier{service: first.ServiceID, history: newHistory(first.Voters)}
	if epochs == nil {
		return v, nil
	}
	var later struct {
		Version      int
		ServiceID    hexBytes
		EpochChanges []hexBytes
	}
	if err := parse(epochs, &later); err != nil {
		return nil, fmt.Errorf("epochs.json: %w", err)
	}
	if later.Version != 1 || !bytes.Equal(later.ServiceID, v.service) {
		return nil, errors.New("epochs.json has an unknown version, or belongs to another service")
	}
	if _, err := v.learn(later.EpochChanges); err != nil {
		return nil, fmt.Errorf("epochs.json: %w", err)
	}
	return v, nil
}

// Epoch returns the newest epoch that the verifier knows.
func (v *Verifier) Epoch() uint64 {
	v.mutex.Lock()
	defer v.mutex.Unlock()
	return uint64(len(v.history))
}

// Verify checks that a quorum of voters has signed the final result of a call or query. It takes the JSON that a
// gateway returns and that the CLI saves.
func (v *Verifier) Verify(file []byte) (*Proven, error) {
	proven, err := v.verify(file)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	return proven, nil
}

func (v *Verifier) verify(content []byte) (*Proven, error) {
	var file struct {
		Version          int
		Request, Receipt hexBytes
		EpochChanges     []hexBytes
	}
	if err := parse(content, &file); err != nil {
		return nil, err
	}
	if file.Version != 1 && file.Version != 2 {
		return nil, fmt.Errorf("it has the unknown version %d", file.Version)
	}
	r, err := decodeReceipt(file.Receipt)
	if err != nil {
		return nil, err
	}
	known, err := v.learn(file.EpochChanges)
	if err != nil {
		return nil, err
	}
	if r.epoch != uint64(len(file.EpochChanges))+1 || !known.contains(r.epoch, r.block) {
		return nil, errors.New("its block is outside of its epoch")
	}
	signed := hash([]byte("lockstep statement"), v.service, r.statement)
	if err := known[r.epoch-1].checkQuorum(signed, r.signatures); err != nil {
		return nil, err
	}
	outcome, err := r.outcomeOf(hash(file.Request))
	if err != nil {
		return nil, err
	}
	newest := known[len(known)-1]
	proven := &Proven{Epoch: r.epoch, Height: r.block.height}
	proven.HasCurrentSigners = newest.votersAmong(r.signatures) > (newest.voters()-1)/3
	return proven, errors.Join(proven.decodeRequest(file.Request), proven.decodeOutcome(outcome))
}

// learn adds the changes since the genesis, and returns all that is known. The history only ever grows at its end.
func (v *Verifier) learn(changes []hexBytes) (history, error) {
	v.mutex.Lock()
	defer v.mutex.Unlock()
	for i, change := range changes {
		if err := v.history.learn(v.service, uint64(i+1), change); err != nil {
			return nil, fmt.Errorf("the membership change that ends epoch %d: %w", i+1, err)
		}
	}
	return v.history, nil
}

func parse(content []byte, value any) error {
	return json.Unmarshal(bytes.TrimPrefix(content, []byte("\ufeff")), value)
}
