// Command scan reads the first ten rows of a table with an open end, in one request. go-ycsb cannot do that: its scans always
// ask for 256 rows.
//
// With `-fill`, it commits the rows. With `-for`, it repeats the scan and prints "operations: COUNT".
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"github.com/tikv/client-go/v2/txnkv"
)

const (
	rowsPerScan        = 10
	rowsPerTransaction = 1000
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func key(row int) []byte {
	return fmt.Appendf(nil, "row/%010d", row)
}

func fill(client *txnkv.Client, rows int) {
	for first := 0; first < rows; first += rowsPerTransaction {
		txn, err := client.Begin()
		must(err)
		for row := first; row < min(rows, first+rowsPerTransaction); row++ {
			must(txn.Set(key(row), []byte("value")))
		}
		must(txn.Commit(context.Background()))
	}

	// Secondary keys are committed in the background. Reading all rows resolves the locks that are left.
	txn, err := client.Begin()
	must(err)
	iterator, err := txn.Iter(key(0), nil)
	must(err)
	found := 0
	for iterator.Valid() {
		found++
		must(iterator.Next())
	}
	if found != rows {
		log.Fatalf("the table has %d of %d rows", found, rows)
	}
}

func repeatScan(client *txnkv.Client, duration time.Duration) {
	txn, err := client.Begin()
	must(err)
	snapshot := txn.GetSnapshot()
	snapshot.SetScanBatchSize(rowsPerScan)
	scans := 0
	for deadline := time.Now().Add(duration); time.Now().Before(deadline); scans++ {
		// Creating the iterator fetches the first batch.
		iterator, err := snapshot.Iter(key(0), nil)
		must(err)
		if !iterator.Valid() {
			log.Fatal("the table is empty")
		}
		iterator.Close()
	}
	fmt.Println("operations:", scans)
}

func main() {
	address := flag.String("pd", "", "the placement driver's port for transactional API V1 clients, as HOST:PORT")
	rows := flag.Int("fill", 0, "number of rows to commit")
	duration := flag.Duration("for", 0, "how long to repeat the scan")
	flag.Parse()
	if *address == "" {
		log.Fatal("give the placement driver with -pd")
	}
	client, err := txnkv.NewClient([]string{*address})
	must(err)
	defer client.Close()
	if *rows > 0 {
		fill(client, *rows)
	}
	if *duration > 0 {
		repeatScan(client, *duration)
	}
}
