// Creates a VM with a data volume, after a dry run has shown that the cluster accepts all of it.
//
// It reads HEARTH_URL, HEARTH_API_KEY and HEARTH_CA_FILE.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"

	"hearth.internal/sdk/api"
)

var (
	project = flag.String("project", "default", "the project")
	name    = flag.String("name", "example", "name of the VM")
	image   = flag.String("image", "tiny", "its image")
)

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	client, err := api.New(api.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	if err := create(ctx, client.DryRun()); err != nil {
		log.Fatalf("nothing was created: %v", err)
	}
	if err := create(ctx, client); err != nil {
		log.Fatal(err)
	}
	vms, err := client.AllVms(ctx, *project)
	if err != nil {
		log.Fatal(err)
	}
	for _, vm := range vms {
		fmt.Println(vm.Name, vm.State, vm.Volumes)
	}
}

func create(ctx context.Context, client *api.Client) error {
	volume, err := client.CreateVolume(ctx, *project, api.VolumeCreate{Name: *name + "-data", SizeBytes: api.Ptr[int64](64 << 20)})
	if err != nil {
		return err
	}
	if err := client.Wait(ctx, *project, volume.Operation); err != nil {
		return err
	}
	vm, err := client.CreateVM(ctx, *project, api.VmCreate{Name: *name, Image: image, Start: api.Ptr(false)})
	if err != nil {
		return err
	}
	if volume, err = client.AttachVolume(ctx, *project, volume.Name, api.VolumeAttach{VM: vm.Name}); err != nil {
		return err
	}
	if err := client.Wait(ctx, *project, volume.Operation); err != nil {
		return err
	}
	if vm, err = client.StartVM(ctx, *project, vm.Name); err != nil {
		return err
	}
	return client.Wait(ctx, *project, vm.Operation)
}
