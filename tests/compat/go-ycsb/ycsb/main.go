// Command ycsb runs go-ycsb's core workload with its unchanged `tikv` driver. go-ycsb's own command links twenty other drivers,
// some of which need cgo.
//
// The arguments are go-ycsb's properties, as NAME=VALUE. With `-for`, it runs the workload and prints "operations: COUNT".
// Without it, it loads the records.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/magiconair/properties"
	_ "github.com/pingcap/go-ycsb/db/tikv"
	"github.com/pingcap/go-ycsb/pkg/client"
	"github.com/pingcap/go-ycsb/pkg/measurement"
	"github.com/pingcap/go-ycsb/pkg/prop"
	_ "github.com/pingcap/go-ycsb/pkg/workload"
	"github.com/pingcap/go-ycsb/pkg/ycsb"
	tikverr "github.com/tikv/client-go/v2/error"
)

// A checkedWorkload counts the operations that succeed. It ends the program on an error, which go-ycsb would ignore.
type checkedWorkload struct {
	ycsb.Workload
	succeeded atomic.Int64
}

func (w *checkedWorkload) DoInsert(ctx context.Context, db ycsb.DB) error {
	must(w.Workload.DoInsert(ctx, db))
	return nil
}

func (w *checkedWorkload) DoTransaction(ctx context.Context, db ycsb.DB) error {
	// An operation that has begun when the time is up runs to its end.
	err := w.Workload.DoTransaction(context.WithoutCancel(ctx), db)
	// Threads sometimes update the same record, and the driver does not retry.
	if tikverr.IsErrWriteConflict(err) {
		return err
	}
	must(err)
	w.succeeded.Add(1)
	return nil
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	duration := flag.Duration("for", 0, "how long to run the workload; without it, the records are loaded")
	flag.Parse()
	settings := properties.MustLoadString(strings.Join(flag.Args(), "\n"))
	settings.MustSet(prop.DoTransactions, strconv.FormatBool(*duration > 0))
	settings.MustSet(prop.OperationCount, strconv.Itoa(math.MaxInt32))
	measurement.InitMeasure(settings)

	core, err := ycsb.GetWorkloadCreator("core").Create(settings)
	must(err)
	db, err := ycsb.GetDBCreator("tikv").Create(settings)
	must(err)
	defer db.Close()

	ctx := context.Background()
	if *duration > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, *duration)
		defer cancel()
	}
	workload := &checkedWorkload{Workload: core}
	client.NewClient(settings, workload, db).Run(ctx)
	fmt.Println("operations:", workload.succeeded.Load())
}
