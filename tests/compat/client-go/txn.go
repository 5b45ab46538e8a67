package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

type txnSteps struct {
	client *txnkv.Client
	*model
}

func txnSuite(client *txnkv.Client, model *model) suite {
	steps := txnSteps{client, model}
	return suite{
		"write":   steps.write,
		"verify":  steps.verify,
		"split":   steps.split,
		"locks":   steps.locks,
		"juicefs": steps.juicefs,
		"gc":      steps.gc,
		"fail": func() error {
			return mustFail(func(ctx context.Context) error { _, err := steps.newest(ctx, top); return err })
		},
	}
}

// begin starts a transaction within the context's deadline. Begin alone waits 90 seconds for a placement driver that is down.
func (s txnSteps) begin(ctx context.Context) (*txnkv.KVTxn, error) {
	timestamp, err := s.client.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	return s.client.Begin(tikv.WithStartTS(timestamp))
}

// update commits changes. With early set, it commits in one phase or asynchronously.
func (s txnSteps) update(early bool, keys, values, deleted [][]byte) error {
	return retry(func(ctx context.Context) error {
		txn, err := s.begin(ctx)
		if err != nil {
			return err
		}
		txn.SetEnable1PC(early)
		txn.SetEnableAsyncCommit(early)
		for index, key := range keys {
			err = errors.Join(err, txn.Set(key, values[index]))
		}
		for _, key := range deleted {
			err = errors.Join(err, txn.Delete(key))
		}
		return errors.Join(err, txn.Commit(ctx))
	})
}

func (s txnSteps) write() error {
	for round := range 4 {
		keys, values, deleted := s.changes(15, 2)
		if err := s.update(round%2 == 1, keys, values, deleted); err != nil {
			return err
		}
	}
	return nil
}

type iterator interface {
	Valid() bool
	Key() []byte
	Value() []byte
	Next() error
}

func collect(iterator iterator, err error) (pairs []pair, _ error) {
	for ; err == nil && iterator.Valid(); err = iterator.Next() {
		pairs = append(pairs, pair{iterator.Key(), iterator.Value()})
	}
	return pairs, err
}

func (s txnSteps) verify() error {
	var forward, backward []pair
	err := retry(func(ctx context.Context) error {
		txn, err := s.begin(ctx)
		if err != nil {
			return err
		}
		if backward, err = collect(iterReverse(txn, top)); err != nil {
			return err
		}
		txn.GetSnapshot().SetScanBatchSize(100_000)
		forward, err = collect(txn.Iter(nil, nil))
		return err
	})
	if err != nil {
		return err
	}
	slices.Reverse(backward)
	return errors.Join(s.compare("scan", forward), s.compare("reverse scan", backward))
}

func (s txnSteps) split() error {
	ctx := context.Background()
	ids, err := s.client.SplitRegions(ctx, [][]byte{s.key(), s.key(), []byte("x\x00\x00\x00")}, true, nil)
	if err != nil || len(ids) != 3 {
		return fmt.Errorf("split into %v: %v", ids, err)
	}
	return s.client.WaitScatterRegionFinish(ctx, ids[0], 0)
}

func (s txnSteps) lock(txn *txnkv.KVTxn, wait int64, key []byte) error {
	for {
		timestamp, err := s.client.GetTimestamp(context.Background())
		if err == nil {
			err = txn.LockKeys(context.Background(), kv.NewLockCtx(timestamp, wait, time.Now()), key)
		}
		if !tikverr.IsErrWriteConflict(err) {
			return err
		}
	}
}

// locks has two pessimistic transactions wait for each other: one gets the deadlock error, and the other then its lock.
func (s txnSteps) locks() error {
	keys := [][]byte{s.key(), s.key()}
	var txns []*txnkv.KVTxn
	for _, key := range keys {
		txn, err := s.client.Begin()
		if err != nil {
			return err
		}
		txn.SetPessimistic(true)
		if err := s.lock(txn, kv.LockAlwaysWait, key); err != nil {
			return err
		}
		txns = append(txns, txn)
	}
	if err := s.lock(txns[0], kv.LockNoWait, keys[1]); !errors.Is(err, tikverr.ErrLockAcquireFailAndNoWaitSet) {
		return fmt.Errorf("a held lock without waiting: %v", err)
	}
	results := make(chan error)
	for index, txn := range txns {
		go func() { results <- errors.Join(s.lock(txn, kv.LockAlwaysWait, keys[1-index]), txn.Rollback()) }()
	}
	first, second := <-results, <-results
	var deadlock *tikverr.ErrDeadlock
	if (first != nil && second != nil) || !errors.As(errors.Join(first, second), &deadlock) {
		return fmt.Errorf("a deadlock ended with %v and %v", first, second)
	}
	if !slices.ContainsFunc(keys, func(key []byte) bool { return slices.Equal(key, deadlock.LockKey) }) {
		return fmt.Errorf("the deadlock names the key %q", deadlock.LockKey)
	}
	return nil
}

// newest reads without a timestamp from the placement driver.
func (s txnSteps) newest(ctx context.Context, key []byte) ([]byte, error) {
	txn, err := s.client.Begin(tikv.WithStartTS(math.MaxUint64))
	if err != nil {
		return nil, err
	}
	return get(ctx, txn, key)
}

// juicefs makes the calls of JuiceFS's metadata engine: early commits below a prefix, reads of the newest value, and the range
// deletion that destroys a volume.
func (s txnSteps) juicefs() error {
	keys := [][]byte{[]byte("vol\xfdCnextInode"), []byte("vol\xfdA\x01\x00\x00\x00\x00\x00\x00\x00I")}
	values := [][]byte{s.bytes(8), s.bytes(71)}
	if err := s.update(true, keys, values, nil); err != nil {
		return err
	}
	ctx := context.Background()
	for index, key := range keys {
		if value, err := s.newest(ctx, key); err != nil || !slices.Equal(value, values[index]) {
			return fmt.Errorf("the newest value of %q is %q: %v", key, value, err)
		}
	}
	if _, err := s.client.DeleteRange(ctx, []byte("vol\xfd"), []byte("vol\xfe"), 1); err != nil {
		return err
	}
	return s.verify()
}

// gc resolves the locks of all regions and moves the safe point, as `juicefs gc` does; then it destroys a range.
func (s txnSteps) gc() error {
	key := []byte("doomed")
	if err := s.update(false, [][]byte{key}, [][]byte{key}, nil); err != nil {
		return err
	}
	return retry(func(ctx context.Context) error {
		timestamp, err := s.client.GetTimestamp(ctx)
		if err != nil {
			return err
		}
		if safePoint, err := s.client.GC(ctx, timestamp); err != nil || safePoint != timestamp {
			return fmt.Errorf("the safe point is %d, want %d: %v", safePoint, timestamp, err)
		}
		return s.client.UnsafeDestroyRange(ctx, key, []byte("doomee"))
	})
}
