// Command client-go holds one raw and one transactional client of TiKV's client-go, with default settings, for its whole life,
// while the test that runs it splits regions and kills servers.
//
// Each line on standard input names a step. The program runs it and prints "ok STEP" or "failed STEP: REASON".
// It builds with a current release, and with `-modfile=old.mod -tags=old` with one of July 2022.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"time"

	"github.com/pingcap/log"
	"github.com/tikv/client-go/v2/config"
)

// How long a step may retry. Only a failure takes that long.
const patience = 200 * time.Second

// A suite has the steps of one client. It ignores those that it does not have.
type suite map[string]func() error

func main() {
	raw := flag.String("raw", "", "placement driver of the raw client")
	txn := flag.String("txn", "", "placement driver of the transactional client; none without it")
	keyspace := flag.String("keyspace", "", "keyspace; API V1 without it")
	ca := flag.String("ca", "", "CA certificate; plain text without it")
	cert := flag.String("cert", "", "client certificate")
	key := flag.String("key", "", "key of the client certificate")
	flag.Parse()
	config.UpdateGlobal(func(c *config.Config) { c.Security = config.NewSecurity(*ca, *cert, *key, nil) })
	if err := run(*raw, *txn, *keyspace); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(rawAddress, txnAddress, keyspace string) error {
	// client-go logs to standard output by default, which carries the results.
	logger, properties, err := log.InitLoggerWithWriteSyncer(&log.Config{Level: "info"}, os.Stderr, os.Stderr)
	if err != nil {
		return fmt.Errorf("setting up the log: %w", err)
	}
	log.ReplaceGlobals(logger, properties)

	raw, err := newRawClient(rawAddress, keyspace)
	if err != nil {
		return fmt.Errorf("connecting the raw client: %w", err)
	}
	defer raw.Close()
	suites := []suite{rawSuite(raw, keyspace != "", newModel(rand.NewSource(1)))}
	if txnAddress != "" {
		txn, err := newTxnClient(txnAddress, keyspace)
		if err != nil {
			return fmt.Errorf("connecting the transactional client: %w", err)
		}
		defer txn.Close()
		suites = append(suites, txnSuite(txn, newModel(rand.NewSource(2))))
	}

	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		if err := runStep(suites, lines.Text()); err != nil {
			fmt.Printf("failed %s: %q\n", lines.Text(), err.Error())
		} else {
			fmt.Printf("ok %s\n", lines.Text())
		}
	}
	return lines.Err()
}

func runStep(suites []suite, name string) error {
	for index, steps := range suites {
		if step := steps[name]; step != nil {
			if err := step(); err != nil {
				return fmt.Errorf("%s client: %w", []string{"raw", "transactional"}[index], err)
			}
		}
	}
	return nil
}

// retry repeats a call that is safe to repeat, as a program does whose servers are restarted. Wrong results are never retried:
// callers compare after it returns.
func retry(call func(context.Context) error) error {
	deadline := time.Now().Add(patience)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		err := call(ctx)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return err
		}
		fmt.Fprintln(os.Stderr, "retrying after:", err)
		time.Sleep(200 * time.Millisecond)
	}
}

// mustFail runs a call while the stores are down. After that, client-go asks a store's health service before it uses it again.
func mustFail(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	if call(ctx) == nil {
		return fmt.Errorf("a call succeeded without stores")
	}
	return nil
}
