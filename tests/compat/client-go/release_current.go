//go:build !old

package main

import (
	"context"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

func newRawClient(address, keyspace string) (*rawkv.Client, error) {
	options := []rawkv.ClientOpt{rawkv.WithSecurity(config.GetGlobalConfig().Security)}
	if keyspace != "" {
		options = append(options, rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace(keyspace))
	}
	return rawkv.NewClientWithOpts(context.Background(), []string{address}, options...)
}

func newTxnClient(address, keyspace string) (*txnkv.Client, error) {
	if keyspace != "" {
		return txnkv.NewClient([]string{address}, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace))
	}
	return txnkv.NewClient([]string{address})
}

func get(ctx context.Context, txn *txnkv.KVTxn, key []byte) ([]byte, error) {
	entry, err := txn.Get(ctx, key)
	return entry.Value, err
}

func iterReverse(txn *txnkv.KVTxn, upper []byte) (iterator, error) {
	return txn.IterReverse(upper, nil)
}
