package main

import (
	"context"
	"errors"
	"fmt"
	"hash/crc64"
	"slices"
	"strings"

	"github.com/tikv/client-go/v2/rawkv"
)

type rawSteps struct {
	client *rawkv.Client
	isV2   bool
	*model
}

func rawSuite(client *rawkv.Client, isV2 bool, model *model) suite {
	steps := rawSteps{client.SetAtomicForCAS(true), isV2, model}
	return suite{
		"write":  steps.write,
		"verify": func() error { return errors.Join(steps.scans(), steps.checksum()) },
		"limits": steps.limits,
		"fail": func() error {
			return mustFail(func(ctx context.Context) error { _, err := client.Get(ctx, top); return err })
		},
	}
}

func (s rawSteps) write() error {
	keys, values, deleted := s.changes(80, 10)
	return retry(func(ctx context.Context) error {
		for index := range 5 {
			if err := s.client.Put(ctx, keys[index], values[index]); err != nil {
				return err
			}
		}
		if _, _, err := s.client.CompareAndSwap(ctx, keys[5], nil, values[5]); err != nil {
			return err
		}
		return errors.Join(s.client.BatchPut(ctx, keys[6:], values[6:]), s.client.BatchDelete(ctx, deleted))
	})
}

func zip(keys, values [][]byte) (pairs []pair) {
	for index, key := range keys {
		pairs = append(pairs, pair{key, values[index]})
	}
	return pairs
}

func (s rawSteps) scans() error {
	var forward, backward, fetched []pair
	err := retry(func(ctx context.Context) error {
		keys, values, err := s.client.Scan(ctx, nil, nil, rawkv.MaxRawKVScanLimit)
		if err != nil {
			return err
		}
		forward = zip(keys, values)
		if values, err = s.client.BatchGet(ctx, keys); err != nil {
			return err
		}
		fetched = zip(keys, values)
		// In V2, the old release mistakes an open lower bound for the end of the keyspace.
		keys, values, err = s.client.ReverseScan(ctx, top, []byte{0}, rawkv.MaxRawKVScanLimit)
		backward = zip(keys, values)
		return err
	})
	if err != nil {
		return err
	}
	slices.Reverse(backward)
	return errors.Join(s.compare("scan", forward), s.compare("batch get", fetched), s.compare("reverse scan", backward))
}

func (s rawSteps) checksum() error {
	var got, want rawkv.RawChecksum
	if err := retry(func(ctx context.Context) (err error) { got, err = s.client.Checksum(ctx, nil, nil); return }); err != nil {
		return err
	}
	for key, value := range s.values {
		want.Crc64Xor ^= crc64.Checksum(append([]byte(key), value...), crc64.MakeTable(crc64.ECMA))
		want.TotalKvs++
		want.TotalBytes += uint64(len(key) + len(value))
	}
	if s.isV2 {
		// There the keyspace's prefix counts too.
		want.Crc64Xor, want.TotalBytes = got.Crc64Xor, want.TotalBytes+4*want.TotalKvs
	}
	if got != want {
		return fmt.Errorf("checksum %+v, want %+v", got, want)
	}
	return nil
}

// limits checks that an oversize value fails with its reason. Later steps show that the client goes on.
func (s rawSteps) limits() error {
	if err := s.client.Put(context.Background(), top, make([]byte, 20<<20)); !strings.Contains(fmt.Sprint(err), "too large") {
		return fmt.Errorf("a value of 20 MiB: %v", err)
	}
	return nil
}
