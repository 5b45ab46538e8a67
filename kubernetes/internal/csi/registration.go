package csi

import (
	"context"

	"k8s.io/klog/v2"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

// A Registration tells the kubelet where the node plugin listens. The kubelet calls every socket in its directory
// plugins_registry, and repeats a registration that has failed.
type Registration struct {
	registration.UnimplementedRegistrationServer
	// Endpoint is the path of the plugin's socket on the node.
	Endpoint string
}

func (r *Registration) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: DriverName, Endpoint: r.Endpoint, SupportedVersions: []string{"1.0.0"}}, nil
}

func (*Registration) NotifyRegistrationStatus(_ context.Context, result *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	if !result.PluginRegistered {
		klog.ErrorS(nil, "The kubelet could not register the driver", "reason", result.Error)
	}
	return &registration.RegistrationStatusResponse{}, nil
}
