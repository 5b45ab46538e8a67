package main

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand"
	"slices"

	"github.com/tikv/client-go/v2/util/codec"
)

// A model is what one client has written.
type model struct {
	random *rand.Rand
	values map[string][]byte
}

type pair struct{ key, value []byte }

func newModel(source rand.Source) *model {
	return &model{rand.New(source), map[string][]byte{}}
}

func (m *model) bytes(length int) []byte {
	bytes := make([]byte, length)
	m.random.Read(bytes)
	return bytes
}

// key returns a random key. Half of them look like keys of API V2, or like encoded keys, or both.
func (m *model) key() []byte {
	key := m.bytes(1 + m.random.Intn(24))
	if m.random.Intn(3) == 0 {
		key = append([]byte{"rx"[m.random.Intn(2)], 0, 0, byte(m.random.Intn(4))}, key...)
	}
	if m.random.Intn(4) == 0 {
		key = codec.EncodeBytes(nil, key)
	}
	return key
}

// changes returns new pairs with distinct keys, and existing keys to delete, and records both.
func (m *model) changes(puts, deletes int) (keys, values, deleted [][]byte) {
	existing := m.sorted()
	for _, index := range m.random.Perm(len(existing))[:min(deletes, len(existing))] {
		deleted = append(deleted, existing[index].key)
	}
	for len(keys) < puts {
		key, value := m.key(), m.bytes(1+m.random.Intn(300))
		if m.values[string(key)] == nil {
			keys, values = append(keys, key), append(values, value)
			m.values[string(key)] = value
		}
	}
	for _, key := range deleted {
		delete(m.values, string(key))
	}
	return keys, values, deleted
}

func (m *model) sorted() (pairs []pair) {
	for _, key := range slices.Sorted(maps.Keys(m.values)) {
		pairs = append(pairs, pair{[]byte(key), m.values[key]})
	}
	return pairs
}

// top is above every key of the model.
var top = bytes.Repeat([]byte{0xff}, 64)

// compare fails unless the pairs are exactly those of the model, in order.
func (m *model) compare(what string, found []pair) error {
	want := m.sorted()
	for index := range min(len(found), len(want)) {
		if !bytes.Equal(found[index].key, want[index].key) || !bytes.Equal(found[index].value, want[index].value) {
			return fmt.Errorf("%s: pair %d is %q, want %q", what, index, found[index], want[index])
		}
	}
	if len(found) != len(want) {
		return fmt.Errorf("%s: %d pairs, want %d", what, len(found), len(want))
	}
	return nil
}
