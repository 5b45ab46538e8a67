// Package cloud implements Kubernetes's cloud provider interfaces for nodes, load balancers and routes.
package cloud

import (
	"k8s.io/client-go/informers"
	listers "k8s.io/client-go/listers/core/v1"
	cloudprovider "k8s.io/cloud-provider"

	"hearth/kubernetes/internal/hearth"
)

// ProviderName is the value of --cloud-provider, and the scheme of provider IDs.
const ProviderName = "hearth"

// Cloud implements [cloudprovider.Interface].
type Cloud struct {
	session *hearth.Session
	vms     *vmCache
	nodes   listers.NodeLister
}

func New(session *hearth.Session) *Cloud {
	return &Cloud{session: session, vms: &vmCache{session: session}}
}

// SetInformers implements [cloudprovider.InformerUser]. The route controller starts once this informer is in sync.
func (c *Cloud) SetInformers(factory informers.SharedInformerFactory) {
	c.nodes = factory.Core().V1().Nodes().Lister()
}

func (*Cloud) Initialize(cloudprovider.ControllerClientBuilder, <-chan struct{}) {}

func (c *Cloud) InstancesV2() (cloudprovider.InstancesV2, bool)   { return instances{c}, true }
func (c *Cloud) LoadBalancer() (cloudprovider.LoadBalancer, bool) { return loadBalancers{c}, true }
func (c *Cloud) Routes() (cloudprovider.Routes, bool)             { return routes{c}, true }

func (*Cloud) Instances() (cloudprovider.Instances, bool) { return nil, false }
func (*Cloud) Zones() (cloudprovider.Zones, bool)         { return nil, false }
func (*Cloud) Clusters() (cloudprovider.Clusters, bool)   { return nil, false }
func (*Cloud) ProviderName() string                       { return ProviderName }
func (*Cloud) HasClusterID() bool                         { return true }
