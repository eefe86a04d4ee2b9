// The binary receipt, and the Merkle path from its replies to the signed statement.

package receipt

import (
	"encoding/binary"
	"errors"
	"slices"
)

const repliesMax, pathMax = 256, 32

type reply struct {
	request digest
	outcome []byte
}

type receipt struct {
	statement  []byte
	epoch      uint64
	block      block
	root       digest
	width      uint64
	signatures []signature
	position   uint64
	replies    []reply
	leaves     []digest
	path       []digest
}

func decodeReceipt(encoded []byte) (*receipt, error) {
	r := reader{rest: encoded}
	it := &receipt{epoch: r.u64(), block: block{r.u64(), r.digest()}}
	r.digest() // execution
	it.root, it.width = r.digest(), uint64(r.u32())
	it.statement = r.since(encoded)
	it.signatures = r.signatures()
	frame, offset := r.take(32), uint64(r.u32())
	it.position = uint64(r.u32())
	for i := range r.length(repliesMax) {
		next, index := reply{r.digest(), r.bytes()}, binary.LittleEndian.AppendUint64(nil, offset+uint64(i))
		it.replies = append(it.replies, next)
		it.leaves = append(it.leaves, hash([]byte{0}, frame, index, next.request[:], next.outcome))
	}
	for range r.length(pathMax) {
		it.path = append(it.path, r.digest())
	}
	return it, r.finish("receipt")
}

// outcomeOf returns the encoded outcome of a request, if the statement covers it.
func (r *receipt) outcomeOf(request digest) ([]byte, error) {
	index := slices.IndexFunc(r.replies, func(it reply) bool { return it.request == request })
	if index < 0 {
		return nil, errors.New("it answers another request")
	}
	if r.position+uint64(len(r.leaves)) > r.width || !r.reachesRoot() {
		return nil, errors.New("its replies do not match the signed statement")
	}
	return r.replies[index].outcome, nil
}

func (r *receipt) reachesRoot() bool {
	nodes, path := r.leaves, r.path
	for start, width := r.position, r.width; width > 1; start, width = start/2, (width+1)/2 {
		left, right := int(start%2), 0
		if end := start + uint64(len(nodes)); end < width {
			right = int(end % 2)
		}
		if len(path) < left+right {
			return false
		}
		nodes, path = parents(slices.Concat(path[:left], nodes, path[left:left+right])), path[left+right:]
	}
	return len(path) == 0 && nodes[0] == r.root
}

func parents(nodes []digest) (level []digest) {
	for ; len(nodes) >= 2; nodes = nodes[2:] {
		level = append(level, hash([]byte{1}, nodes[0][:], nodes[1][:]))
	}
	return append(level, nodes...)
}
