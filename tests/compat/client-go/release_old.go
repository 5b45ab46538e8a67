//go:build old

package main

import (
	"context"
	"errors"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

func newRawClient(address, keyspace string) (*rawkv.Client, error) {
	options := []rawkv.ClientOpt{rawkv.WithSecurity(config.GetGlobalConfig().Security)}
	if keyspace != "" {
		options = append(options, rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2))
	}
	return rawkv.NewClientWithOpts(context.Background(), []string{address}, options...)
}

func newTxnClient(address, keyspace string) (*txnkv.Client, error) {
	if keyspace != "" {
		return nil, errors.New("this release has no transactions in API V2")
	}
	return txnkv.NewClient([]string{address})
}

func get(ctx context.Context, txn *txnkv.KVTxn, key []byte) ([]byte, error) {
	return txn.Get(ctx, key)
}

func iterReverse(txn *txnkv.KVTxn, upper []byte) (iterator, error) {
	return txn.IterReverse(upper)
}
