// Command client-go holds one raw and one transactional client of TiKV's client-go for its whole life, while the test that
// runs it restarts servers.
//
// Each line on standard input is a key. The program writes it with both clients, reads it back, and prints "ok KEY" or
// "failed KEY: REASON".
package main

import (
	"bufio"
	"bytes"
	"context"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
)

const (
	keyspace = "DEFAULT"
	// A request that fails or times out makes client-go ask the store's health service before it uses the store again.
	deadline = 3 * time.Second
)

func main() {
	pd := flag.String("pd", "127.0.0.1:2389", "address of the placement driver")
	ca := flag.String("ca", "", "CA certificate; plain text without it")
	cert := flag.String("cert", "", "client certificate")
	key := flag.String("key", "", "key of the client certificate")
	flag.Parse()
	if err := run(*pd, config.NewSecurity(*ca, *cert, *key, nil)); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(pd string, security config.Security) error {
	// client-go logs to standard output by default, which carries the results.
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "info"}, os.Stderr, os.Stderr)
	if err != nil {
		return fmt.Errorf("setting up the log: %w", err)
	}
	log.ReplaceGlobals(logger, properties)
	config.UpdateGlobal(func(c *config.Config) { c.Security = security })

	raw, err := rawkv.NewClientWithOpts(context.Background(), []string{pd},
		rawkv.WithSecurity(security), rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace(keyspace))
	if err != nil {
		return fmt.Errorf("connecting the raw client: %w", err)
	}
	defer raw.Close()
	txn, err := txnkv.NewClient([]string{pd}, txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace))
	if err != nil {
		return fmt.Errorf("connecting the transactional client: %w", err)
	}
	defer txn.Close()

	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		key := []byte(lines.Text())
		rawErr, txnErr := writeRaw(raw, key), writeTxn(txn, key)
		if rawErr != nil || txnErr != nil {
			fmt.Printf("failed %s: %q\n", key, fmt.Sprintf("raw: %v; transaction: %v", rawErr, txnErr))
		} else {
			fmt.Printf("ok %s\n", key)
		}
	}
	return lines.Err()
}

func writeRaw(client *rawkv.Client, key []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	if err := client.Put(ctx, key, key); err != nil {
		return err
	}
	value, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	return expect(value, key)
}

func writeTxn(client *txnkv.Client, key []byte) error {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	writer, err := begin(ctx, client)
	if err != nil {
		return err
	}
	if err := writer.Set(key, key); err != nil {
		return err
	}
	if err := writer.Commit(ctx); err != nil {
		return err
	}
	reader, err := begin(ctx, client)
	if err != nil {
		return err
	}
	entry, err := reader.Get(ctx, key)
	if err != nil {
		return err
	}
	return expect(entry.Value, key)
}

// begin starts a transaction within the context's deadline. Begin alone waits 90 seconds for a placement driver that is down.
func begin(ctx context.Context, client *txnkv.Client) (*txnkv.KVTxn, error) {
	timestamp, err := client.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	return client.Begin(tikv.WithStartTS(timestamp))
}

func expect(got, want []byte) error {
	if !bytes.Equal(got, want) {
		return fmt.Errorf("read %q, want %q", got, want)
	}
	return nil
}
