// The basic types of the binary encoding.

package receipt

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"

	"lukechampine.com/blake3"
)

const idSize = 16

type digest [32]byte

func hash(parts ...[]byte) digest { return blake3.Sum256(bytes.Join(parts, nil)) }

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.AppendDecode(nil, text)
	return err
}

// A reader returns zeros for what the input lacks, and finish reports that.
type reader struct {
	rest   []byte
	failed bool
}

func (r *reader) require(condition bool) bool {
	r.failed = r.failed || !condition
	return !r.failed
}

func (r *reader) take(size int) (taken []byte) {
	if !r.require(size <= len(r.rest)) {
		return make([]byte, size)
	}
	taken, r.rest = r.rest[:size:size], r.rest[size:]
	return taken
}

func (r *reader) u8() uint8      { return r.take(1)[0] }
func (r *reader) u16() uint16    { return binary.LittleEndian.Uint16(r.take(2)) }
func (r *reader) u32() uint32    { return binary.LittleEndian.Uint32(r.take(4)) }
func (r *reader) u64() uint64    { return binary.LittleEndian.Uint64(r.take(8)) }
func (r *reader) digest() digest { return digest(r.take(32)) }
func (r *reader) bytes() []byte  { return r.take(r.length(len(r.rest))) }

func (r *reader) length(most int) int {
	if length := r.u32(); r.require(uint64(length) <= uint64(most)) {
		return int(length)
	}
	return 0
}

// since returns what was read after rest had this value.
func (r *reader) since(start []byte) []byte { return start[:len(start)-len(r.rest)] }

func (r *reader) finish(what string) error {
	if !r.require(len(r.rest) == 0) {
		return fmt.Errorf("the %s is malformed", what)
	}
	return nil
}

type signature struct{ key, bytes []byte }

func (r *reader) signatures() (list []signature) {
	for range r.length(votersMax) {
		list = append(list, signature{r.take(32), r.take(64)})
	}
	return list
}
