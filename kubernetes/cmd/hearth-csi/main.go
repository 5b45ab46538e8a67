// Command hearth-csi is the CSI driver for Hearth's volumes.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	spec "github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"k8s.io/klog/v2"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"hearth/kubernetes/internal/csi"
	"hearth/kubernetes/internal/hearth"
)

const program = "hearth-csi"

var (
	isController       = flag.Bool("controller", false, "Serve the controller, which calls Hearth.")
	isNode             = flag.Bool("node", false, "Serve the node plugin, which mounts volumes.")
	socket             = flag.String("socket", "/run/csi/csi.sock", "The socket to listen on. The kubelet must see the node plugin's at the same path.")
	registrationSocket = flag.String("registration-socket", "", "For the node plugin: a socket in the kubelet's directory plugins_registry.")
	maxVolumes         = flag.Int64("max-volumes", 12, "For the node plugin: how many volumes Kubernetes may attach to the VM.")
	printsVersion      = flag.Bool("version", false, "Print the version.")
)

func main() {
	klog.InitFlags(nil)
	flag.Parse()
	if *printsVersion {
		fmt.Println(program, hearth.Version)
		return
	}
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run() error {
	if flag.NArg() > 0 || (!*isController && !*isNode) {
		return errors.New("give --controller or --node, and no arguments; see --help")
	}
	controller := &csi.Controller{}
	if *isController {
		var err error
		if controller.Session, err = hearth.Connect(program); err != nil {
			return err
		}
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	servers, ctx := errgroup.WithContext(ctx)
	servers.Go(func() error {
		return csi.Serve(ctx, *socket, func(server *grpc.Server) {
			spec.RegisterIdentityServer(server, csi.Identity{})
			if *isController {
				spec.RegisterControllerServer(server, controller)
			}
			if *isNode {
				spec.RegisterNodeServer(server, &csi.Node{MaxVolumes: *maxVolumes})
			}
		})
	})
	if *registrationSocket != "" {
		servers.Go(func() error {
			return csi.Serve(ctx, *registrationSocket, func(server *grpc.Server) {
				registration.RegisterRegistrationServer(server, &csi.Registration{Endpoint: *socket})
			})
		})
	}
	return servers.Wait()
}
