package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	v1 "k8s.io/api/core/v1"
	servicehelpers "k8s.io/cloud-provider/service/helpers"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

const (
	// On a VM: the cluster whose load balancers send traffic to it.
	backendLabel = hearth.LabelPrefix + "backend-of"
	// On a load balancer: NAMESPACE/NAME of its Service.
	serviceLabel = hearth.LabelPrefix + "service"

	poolAnnotation    = hearth.LabelPrefix + "pool"
	addressAnnotation = hearth.LabelPrefix + "address"

	// kube-proxy answers here on every node. It serves as the check of a Service that has no TCP port.
	kubeProxyHealthPort = 10256
)

type loadBalancers struct{ *Cloud }

func (loadBalancers) GetLoadBalancerName(_ context.Context, _ string, service *v1.Service) string {
	return "k8s-" + string(service.UID)
}

func (l loadBalancers) find(ctx context.Context, cluster string, service *v1.Service) (*api.LoadBalancer, error) {
	balancer, err := l.session.FindLoadBalancer(ctx, l.GetLoadBalancerName(ctx, cluster, service))
	if balancer != nil && balancer.Labels[hearth.ClusterLabel] != cluster {
		return nil, fmt.Errorf("load balancer `%s` lacks the label %s=%s, so it is left alone; add the label or delete it",
			balancer.Name, hearth.ClusterLabel, cluster)
	}
	return balancer, err
}

func (l loadBalancers) GetLoadBalancer(ctx context.Context, cluster string, service *v1.Service) (*v1.LoadBalancerStatus, bool, error) {
	balancer, err := l.find(ctx, cluster, service)
	if balancer == nil {
		return nil, false, err
	}
	return statusOf(balancer), true, nil
}

func (l loadBalancers) EnsureLoadBalancer(ctx context.Context, cluster string, service *v1.Service, nodes []*v1.Node) (*v1.LoadBalancerStatus, error) {
	wanted, err := desiredLoadBalancer(cluster, service)
	if err != nil {
		return nil, err
	}
	wanted.Name = l.GetLoadBalancerName(ctx, cluster, service)
	balancer, err := l.find(ctx, cluster, service)
	if err != nil {
		return nil, err
	}
	if balancer == nil {
		balancer, err = l.session.CreateLoadBalancer(ctx, l.session.Project, wanted)
	} else {
		err = l.update(ctx, balancer, wanted)
	}
	if err != nil {
		return nil, err
	}
	if err := l.labelBackends(ctx, cluster, nodes); err != nil {
		return nil, err
	}
	return statusOf(balancer), nil
}

func (l loadBalancers) UpdateLoadBalancer(ctx context.Context, cluster string, _ *v1.Service, nodes []*v1.Node) error {
	return l.labelBackends(ctx, cluster, nodes)
}

func (l loadBalancers) EnsureLoadBalancerDeleted(ctx context.Context, cluster string, service *v1.Service) error {
	balancer, err := l.find(ctx, cluster, service)
	if balancer == nil {
		return err
	}
	return l.session.DeleteLoadBalancer(ctx, l.session.Project, balancer.Name)
}

func (l loadBalancers) update(ctx context.Context, balancer *api.LoadBalancer, wanted api.LoadBalancerCreate) error {
	if !matches(balancer, wanted) {
		_, err := l.session.UpdateLoadBalancer(ctx, l.session.Project, balancer.Name, api.LoadBalancerUpdate{
			Selector:       wanted.Selector,
			Listeners:      wanted.Listeners,
			HealthCheck:    wanted.HealthCheck,
			AllowedSources: wanted.AllowedSources,
		})
		if err != nil {
			return err
		}
	}
	hasOtherAddress := wanted.Address != nil && *wanted.Address != balancer.Address
	hasOtherPool := wanted.Pool != nil && *wanted.Pool != balancer.Pool
	if hasOtherAddress || hasOtherPool {
		return fmt.Errorf("the load balancer keeps its address %s of pool `%s`; create the Service again to get another",
			balancer.Address, balancer.Pool)
	}
	return nil
}

// labelBackends gives the backend label to the VMs of these nodes, and takes it from other VMs. Kubernetes passes the
// same nodes for all Services.
func (l loadBalancers) labelBackends(ctx context.Context, cluster string, nodes []*v1.Node) error {
	vms, err := l.vms.list(ctx, newNodeMaxAge)
	if err != nil {
		return err
	}
	backendIDs := map[string]bool{}
	for _, node := range nodes {
		if ref, isHearth := vmRef(node); isHearth {
			backendIDs[ref.ID] = true
		}
	}
	var failures []error
	for _, vm := range vms {
		isLabelled := vm.Labels[backendLabel] == cluster
		if isLabelled == backendIDs[vm.ID] || vm.State == "deleting" {
			continue
		}
		var value *string
		if !isLabelled {
			value = &cluster
		}
		failures = append(failures, l.setLabel(ctx, vm.ID, backendLabel, value))
	}
	return errors.Join(failures...)
}

// setLabel removes the label if the value is nil.
func (c *Cloud) setLabel(ctx context.Context, vmID, key string, value *string) error {
	defer c.vms.invalidate()
	_, err := c.session.UpdateVM(ctx, c.session.Project, vmID, api.VmUpdate{Labels: map[string]*string{key: value}})
	return err
}

func statusOf(balancer *api.LoadBalancer) *v1.LoadBalancerStatus {
	return &v1.LoadBalancerStatus{Ingress: []v1.LoadBalancerIngress{{IP: balancer.Address}}}
}

func desiredLoadBalancer(cluster string, service *v1.Service) (api.LoadBalancerCreate, error) {
	wanted := api.LoadBalancerCreate{
		Selector: map[string]string{backendLabel: cluster},
		Labels:   map[string]string{hearth.ClusterLabel: cluster, serviceLabel: service.Namespace + "/" + service.Name},
	}
	if len(service.Spec.IPFamilies) > 0 && !slices.Contains(service.Spec.IPFamilies, v1.IPv4Protocol) {
		return wanted, errors.New("load balancers are IPv4 only; add IPv4 to the Service's ipFamilies")
	}
	for key := range service.Annotations {
		if strings.HasPrefix(key, hearth.LabelPrefix) && key != poolAnnotation && key != addressAnnotation {
			return wanted, fmt.Errorf("unknown annotation `%s`; there are %s and %s", key, poolAnnotation, addressAnnotation)
		}
	}
	if pool := service.Annotations[poolAnnotation]; pool != "" {
		wanted.Pool = &pool
	}
	if address := cmp.Or(service.Annotations[addressAnnotation], service.Spec.LoadBalancerIP); address != "" {
		wanted.Address = &address
	}

	var err error
	if wanted.Listeners, err = listenersOf(service); err != nil {
		return wanted, err
	}
	wanted.HealthCheck = healthCheckOf(service)
	wanted.AllowedSources, err = allowedSourcesOf(service)
	return wanted, err
}

func listenersOf(service *v1.Service) ([]api.LoadBalancerListener, error) {
	var listeners []api.LoadBalancerListener
	for _, port := range service.Spec.Ports {
		if port.Protocol != v1.ProtocolTCP && port.Protocol != v1.ProtocolUDP {
			return nil, fmt.Errorf("port %d uses %s; load balancers forward only TCP and UDP", port.Port, port.Protocol)
		}
		if port.NodePort == 0 {
			return nil, fmt.Errorf("port %d has no node port; remove allocateLoadBalancerNodePorts: false", port.Port)
		}
		listeners = append(listeners, api.LoadBalancerListener{
			Protocol:   strings.ToLower(string(port.Protocol)),
			Port:       int64(port.Port),
			TargetPort: api.Ptr(int64(port.NodePort)),
		})
	}
	return listeners, nil
}

func healthCheckOf(service *v1.Service) *api.LoadBalancerHealthCheck {
	httpCheck := func(port int32) *api.LoadBalancerHealthCheck {
		return &api.LoadBalancerHealthCheck{Protocol: api.Ptr("http"), Port: api.Ptr(int64(port)), Path: api.Ptr("/healthz")}
	}
	if service.Spec.HealthCheckNodePort != 0 {
		return httpCheck(service.Spec.HealthCheckNodePort)
	}
	for _, port := range service.Spec.Ports {
		if port.Protocol == v1.ProtocolTCP {
			return &api.LoadBalancerHealthCheck{Protocol: api.Ptr("tcp"), Port: api.Ptr(int64(port.NodePort))}
		}
	}
	return httpCheck(kubeProxyHealthPort)
}

// allowedSourcesOf returns an empty list, which is not nil, if every client is allowed.
func allowedSourcesOf(service *v1.Service) ([]string, error) {
	ranges, err := servicehelpers.GetLoadBalancerSourceRanges(service)
	if err != nil || servicehelpers.IsAllowAll(ranges) {
		return []string{}, err
	}
	var sources []string
	for _, text := range ranges.StringSlice() {
		if prefix, err := netip.ParsePrefix(text); err == nil && prefix.Addr().Is4() {
			sources = append(sources, text)
		}
	}
	if len(sources) == 0 {
		// To Hearth, an empty list would allow everyone.
		return nil, errors.New("loadBalancerSourceRanges has no IPv4 range, and load balancers are IPv4 only; add one")
	}
	slices.Sort(sources)
	return sources, nil
}

func matches(balancer *api.LoadBalancer, wanted api.LoadBalancerCreate) bool {
	check := api.LoadBalancerHealthCheck{Protocol: balancer.HealthCheck.Protocol, Port: balancer.HealthCheck.Port, Path: balancer.HealthCheck.Path}
	return reflect.DeepEqual(balancer.Selector, wanted.Selector) &&
		reflect.DeepEqual(balancer.Listeners, wanted.Listeners) &&
		reflect.DeepEqual(check, *wanted.HealthCheck) &&
		slices.Equal(slices.Sorted(slices.Values(balancer.AllowedSources)), wanted.AllowedSources)
}
