// The members of each epoch, derived from the genesis and the certified changes.

package receipt

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/hdevalence/ed25519consensus"
)

const votersMin, votersMax, precommit = 4, 12, 3

// A role has the number of the change that leads to it.
type role uint8

const (
	standby role = iota + 1
	voter
	removed
)

type member struct {
	id   string
	role role
}

type block struct {
	height uint64
	hash   digest
}

type epoch struct {
	// The last block of the previous epoch.
	after block
	// Slot 1 is at index 0.
	members []member
}

// A history has epoch 1 at index 0.
type history []epoch

func newHistory(voters []hexBytes) history {
	var first epoch
	for _, id := range voters {
		first.members = append(first.members, member{string(id), voter})
	}
	return history{first}
}

// learn takes the change that ends a known epoch.
func (h *history) learn(service []byte, number uint64, encoded []byte) error {
	c, err := decodeChange(service, number, encoded)
	if err != nil {
		return err
	}
	if number < uint64(len(*h)) {
		if (*h)[number].after != c.block {
			return errors.New("it contradicts a known change")
		}
		return nil
	}
	current := (*h)[number-1]
	if err := current.checkQuorum(hash([]byte("lockstep ballot"), service, c.ballot), c.signatures); err != nil {
		return err
	}
	next, ok := current.apply(c)
	if !ok {
		return errors.New("it does not apply to the members")
	}
	*h = append(*h, next)
	return nil
}

// contains reports whether a block lies within a known epoch. Voters can still sign after their epoch has ended.
func (h history) contains(number uint64, b block) bool {
	isBeforeEnd := number == uint64(len(h)) || b.height < h[number].after.height || b == h[number].after
	return b.height > h[number-1].after.height && isBeforeEnd
}

type change struct {
	block      block
	role       role
	id         string
	slot       uint32
	ballot     []byte
	signatures []signature
}

func decodeChange(service []byte, number uint64, encoded []byte) (c change, _ error) {
	r := reader{rest: encoded}
	r.require(r.u16() == 1 && bytes.Equal(r.take(idSize), service) && r.u64() == number)
	r.take(12) // view
	c.block.height = r.u64()
	r.take(32 + 32 + 8) // parent, body, time
	if c.role = role(r.u8()); c.role == standby {
		c.id = string(r.take(idSize))
	} else {
		c.slot = r.u32()
		r.require(c.role == voter || c.role == removed)
	}
	c.block.hash = hash(r.since(encoded))

	start := r.rest
	r.require(r.u64() == c.block.height)
	r.u32() // round
	r.require(r.u8() == precommit && r.u8() == 1 && r.digest() == c.block.hash && r.u8() == 0)
	c.ballot = r.since(start)
	c.signatures = r.signatures()
	return c, r.finish("header or its certificate")
}

func (e epoch) apply(c change) (epoch, bool) {
	next := epoch{c.block, slices.Clone(e.members)}
	if c.role == standby {
		next.members = append(next.members, member{c.id, standby})
		return next, !slices.ContainsFunc(e.members, func(m member) bool { return m.id == c.id })
	}
	if c.slot == 0 || c.slot > uint32(len(e.members)) || e.members[c.slot-1].role >= c.role {
		return next, false
	}
	next.members[c.slot-1].role = c.role
	// The newest standby takes the vote of one of four voters.
	for i := len(next.members) - 1; i >= 0 && next.voters() < votersMin; i-- {
		if next.members[i].role == standby {
			next.members[i].role = voter
		}
	}
	return next, next.voters() >= votersMin && next.voters() <= votersMax
}

func (e epoch) voters() (count int) {
	for _, m := range e.members {
		if m.role == voter {
			count++
		}
	}
	return count
}

// votersAmong counts ids and not keys, because a faulty voter could have prepared two keys with the same id.
func (e epoch) votersAmong(signatures []signature) int {
	found := map[member]bool{}
	for _, s := range signatures {
		id := hash([]byte("lockstep replica id"), s.key)
		if signer := (member{string(id[:idSize]), voter}); slices.Contains(e.members, signer) {
			found[signer] = true
		}
	}
	return len(found)
}

func (e epoch) checkQuorum(signed digest, signatures []signature) error {
	if quorum := 2*e.voters()/3 + 1; len(signatures) != quorum || e.votersAmong(signatures) != quorum {
		return fmt.Errorf("it needs the signatures of exactly %d voters", quorum)
	}
	if !slices.IsSortedFunc(signatures, func(a, b signature) int { return bytes.Compare(a.key, b.key) }) {
		return errors.New("its signatures are out of order")
	}
	for _, s := range signatures {
		// crypto/ed25519 refuses some signatures that replicas accept. A faulty voter could put one into a certificate.
		if !ed25519consensus.Verify(s.key, signed[:], s.bytes) {
			return errors.New("a signature is wrong")
		}
	}
	return nil
}
