// Package csi is the CSI driver: a controller that calls Hearth, and a node plugin that needs no credentials.
//
// Neither keeps state. Every call first reads what is there and does only the rest, so it can be repeated after a crash.
package csi

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/klog/v2"

	"hearth/kubernetes/internal/hearth"
)

const DriverName = "csi.hearth.internal"

// Keys of the contexts that Kubernetes stores, and passes from the controller to the node plugin.
const (
	serialKey = "serial"
	// "true" if the volume was created empty for a file system, and not as a block device or a copy.
	createdEmptyKey = "createdEmpty"
)

// Serve answers on a Unix socket until the context ends. register adds the services.
func Serve(ctx context.Context, socket string, register func(*grpc.Server)) error {
	if err := os.MkdirAll(filepath.Dir(socket), 0o750); err != nil {
		return err
	}
	if err := os.Remove(socket); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("cannot replace the socket: %w", err)
	}
	listener, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	server := grpc.NewServer(grpc.UnaryInterceptor(logCall))
	register(server)
	defer context.AfterFunc(ctx, server.GracefulStop)()
	return server.Serve(listener)
}

func logCall(ctx context.Context, request any, call *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	klog.V(2).InfoS("CSI call", "method", call.FullMethod)
	response, err := handler(ctx, request)
	if err != nil {
		klog.ErrorS(err, "CSI call failed", "method", call.FullMethod)
	}
	return response, err
}

// Identity is the service that the controller and the node plugin both have.
type Identity struct {
	csi.UnimplementedIdentityServer
}

func (Identity) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: DriverName, VendorVersion: hearth.Version}, nil
}

func (Identity) GetPluginCapabilities(context.Context, *csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	controller := &csi.PluginCapability_Service{Type: csi.PluginCapability_Service_CONTROLLER_SERVICE}
	expansion := &csi.PluginCapability_VolumeExpansion{Type: csi.PluginCapability_VolumeExpansion_ONLINE}
	return &csi.GetPluginCapabilitiesResponse{Capabilities: []*csi.PluginCapability{
		{Type: &csi.PluginCapability_Service_{Service: controller}},
		{Type: &csi.PluginCapability_VolumeExpansion_{VolumeExpansion: expansion}},
	}}, nil
}

func (Identity) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

// volumeLocks refuses a call while an earlier one works on the same volume. Kubernetes repeats a call that has timed
// out, although the first may still run.
type volumeLocks struct{ held sync.Map }

func (l *volumeLocks) acquire(key string) (release func(), err error) {
	if _, isHeld := l.held.LoadOrStore(key, true); isHeld {
		return nil, status.Errorf(codes.Aborted, "an earlier call on volume `%s` is still running", key)
	}
	return func() { l.held.Delete(key) }, nil
}
