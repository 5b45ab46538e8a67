package live

import (
	"context"
	"testing"

	v1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/informers"
	cloudprovider "k8s.io/cloud-provider"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/cloud"
	"hearth/kubernetes/internal/hearth"
)

func supported[T any](value T, _ bool) T { return value }

// joinedNode returns the node of a VM, as the node controller initializes it.
func joinedNode(t *testing.T, vm *api.Vm) *v1.Node {
	node := &v1.Node{ObjectMeta: metav1.ObjectMeta{Name: "node-of-" + vm.Name}}
	node.Status.NodeInfo.SystemUUID = vm.ID
	metadata := must(supported(cloud.New(ownSession(t)).InstancesV2()).InstanceMetadata(t.Context(), node))
	if metadata.Zone != vm.NodeSelector["zone"] || metadata.NodeAddresses[0].Address != *vm.Address {
		t.Fatalf("%+v", metadata)
	}
	node.Spec.ProviderID = metadata.ProviderID
	return node
}

func TestOnlyADeletedVMLooksDeleted(t *testing.T) {
	admin := adminSession(t)
	node := joinedNode(t, createVM(t, "leaving", "a", ""))
	exists := func(session *hearth.Session) (bool, error) {
		return supported(cloud.New(session).InstancesV2()).InstanceExists(t.Context(), node)
	}
	for name, session := range wrongSessions(t) {
		if found, err := exists(session); !found || err == nil {
			t.Errorf("with %s: %t, %v", name, found, err)
		}
	}
	if !must(exists(ownSession(t))) {
		t.Error("the VM looks deleted")
	}
	check(admin.Wait(t.Context(), project, must(admin.DeleteVM(t.Context(), project, "leaving")).Operation))
	if must(exists(ownSession(t))) {
		t.Error("the deleted VM exists")
	}
}

func TestLoadBalancersSurviveCrashes(t *testing.T) {
	admin := adminSession(t)
	nodes := []*v1.Node{joinedNode(t, createVM(t, "backend", "b", ""))}
	service := &v1.Service{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "web", UID: "1234"}}
	service.Spec.Ports = []v1.ServicePort{{Protocol: v1.ProtocolTCP, Port: 80, NodePort: 30080}}
	ensure := func(ctx context.Context, session *hearth.Session) error {
		_, err := supported(cloud.New(session).LoadBalancer()).EnsureLoadBalancer(ctx, cluster, service, nodes)
		return err
	}
	remove := func(ctx context.Context, session *hearth.Session) error {
		return supported(cloud.New(session).LoadBalancer()).EnsureLoadBalancerDeleted(ctx, session.Cluster, service)
	}
	expectBackends := func(want int) {
		t.Helper()
		if vms := must(admin.SelectVms(t.Context(), project, hearth.LabelPrefix+"backend-of="+cluster)); len(vms) != want {
			t.Fatalf("%d backends", len(vms))
		}
	}

	withCrashes(t, ensure)
	expectBackends(1)
	service.Spec.Ports = []v1.ServicePort{{Protocol: v1.ProtocolUDP, Port: 53, NodePort: 30053}}
	service.Spec.LoadBalancerSourceRanges = []string{"198.51.100.0/24"}
	nodes = nil
	withCrashes(t, ensure)
	expectBackends(0)

	otherCluster := ownSession(t)
	otherCluster.Cluster = "another"
	if remove(t.Context(), otherCluster) == nil || remove(t.Context(), wrongSessions(t)["another project's key"]) == nil {
		t.Error("a stranger has deleted the load balancer, or takes it for deleted")
	}
	balancers := must(admin.AllLoadBalancers(t.Context(), project))
	if len(balancers) != 1 || balancers[0].Listeners[0].Port != 53 || len(balancers[0].AllowedSources) != 1 {
		t.Fatalf("%+v", balancers)
	}
	withCrashes(t, remove)
	if left := must(admin.AllLoadBalancers(t.Context(), project)); len(left) != 0 {
		t.Fatalf("%+v", left)
	}
}

func TestRoutesSurviveCrashesAndKeepOtherAddresses(t *testing.T) {
	admin := adminSession(t)
	must(admin.CreateNetwork(t.Context(), project, api.NetworkCreate{Name: "nodes", Subnet: "10.30.0.0/24", SecondaryRanges: []string{"10.244.0.0/16"}}))
	node := joinedNode(t, createVM(t, "router", "a", "nodes"))
	must(admin.UpdateNIC(t.Context(), project, "router", "0", api.NicUpdate{AllowedAddresses: []api.AllowedAddress{{Address: "10.244.9.0/24"}}}))
	factory := informers.NewSharedInformerFactory(nil, 0)
	check(factory.Core().V1().Nodes().Informer().GetStore().Add(node))
	routes := func(session *hearth.Session) cloudprovider.Routes {
		provider := cloud.New(session)
		provider.SetInformers(factory)
		return supported(provider.Routes())
	}

	withCrashes(t, func(ctx context.Context, session *hearth.Session) error {
		return routes(session).CreateRoute(ctx, cluster, "", &cloudprovider.Route{TargetNode: "node-of-router", DestinationCIDR: "10.244.1.0/24"})
	})
	listed := must(routes(ownSession(t)).ListRoutes(t.Context(), cluster))
	if len(listed) != 1 || listed[0].TargetNode != "node-of-router" || listed[0].Blackhole {
		t.Fatalf("%+v", listed)
	}
	withCrashes(t, func(ctx context.Context, session *hearth.Session) error {
		return routes(session).DeleteRoute(ctx, cluster, listed[0])
	})
	vm := must(admin.GetVM(t.Context(), project, "router"))
	if allowed := vm.Nics[0].AllowedAddresses; len(allowed) != 1 || allowed[0].Address != "10.244.9.0/24" || len(vm.Labels) != 0 {
		t.Fatalf("%+v, %v", allowed, vm.Labels)
	}
}
