package cloud

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	cloudprovider "k8s.io/cloud-provider"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

// A route is an allowed range on a VM's primary NIC. Ranges have no labels, so this label of the VM records that the
// range is the controller's. It is set before the range is added, and removed after it. A crash in between leaves a
// label without a range, which is listed as a route that needs deleting.
const routeLabel = hearth.LabelPrefix + "route"

const primaryNIC = "0"

// ownRange returns the range that the VM's label records for this cluster. The label's value is CLUSTER=RANGE.
func ownRange(vm *api.Vm, cluster string) (podRange string, exists bool) {
	return strings.CutPrefix(vm.Labels[routeLabel], cluster+"=")
}

func allowedAddresses(vm *api.Vm) []api.AllowedAddress {
	for _, nic := range vm.Nics {
		if nic.Index == 0 {
			return nic.AllowedAddresses
		}
	}
	return nil
}

func hasRange(vm *api.Vm, podRange string) bool {
	return slices.ContainsFunc(allowedAddresses(vm), func(allowed api.AllowedAddress) bool { return allowed.Address == podRange })
}

type routes struct{ *Cloud }

func (r routes) ListRoutes(ctx context.Context, cluster string) ([]*cloudprovider.Route, error) {
	vms, err := r.vms.list(ctx, usualMaxAge)
	if err != nil {
		return nil, err
	}
	nodes, err := r.nodes.List(labels.Everything())
	if err != nil {
		return nil, err
	}
	nodeNames := map[string]types.NodeName{}
	for _, node := range nodes {
		if ref, isHearth := vmRef(node); isHearth {
			nodeNames[ref.ID] = types.NodeName(node.Name)
		}
	}
	var listed []*cloudprovider.Route
	for _, vm := range vms {
		podRange, exists := ownRange(&vm, cluster)
		if !exists {
			continue
		}
		route := &cloudprovider.Route{Name: vm.ID, DestinationCIDR: podRange}
		if hasRange(&vm, podRange) {
			route.TargetNode = nodeNames[vm.ID]
		}
		route.Blackhole = route.TargetNode == ""
		listed = append(listed, route)
	}
	return listed, nil
}

func (r routes) CreateRoute(ctx context.Context, cluster string, _ string, route *cloudprovider.Route) error {
	podRange := route.DestinationCIDR
	if prefix, err := netip.ParsePrefix(podRange); err != nil || !prefix.Addr().Is4() {
		return fmt.Errorf("cannot route `%s`: only IPv4 pod ranges are routed; use an overlay network for IPv6", podRange)
	}
	node, err := r.nodes.Get(string(route.TargetNode))
	if err != nil {
		return err
	}
	ref, isHearth := vmRef(node)
	if !isHearth {
		return fmt.Errorf("node `%s` has no provider ID of Hearth; its kubelet needs --cloud-provider=external", node.Name)
	}
	vm, err := r.session.GetVM(ctx, r.session.Project, ref.ID)
	if err != nil {
		return err
	}

	wantedLabel := cluster + "=" + podRange
	label := vm.Labels[routeLabel]
	if label != wantedLabel {
		if _, labelledRange, _ := strings.Cut(label, "="); hasRange(vm, labelledRange) {
			return fmt.Errorf("VM `%s` still has the route %s; if no cluster removes it, remove its label %s", vm.Name, label, routeLabel)
		}
		if err := r.setLabel(ctx, vm.ID, routeLabel, &wantedLabel); err != nil {
			return err
		}
	}
	if hasRange(vm, podRange) {
		return nil
	}
	return r.setAllowedAddresses(ctx, vm.ID, append(allowedAddresses(vm), api.AllowedAddress{Address: podRange}))
}

func (r routes) DeleteRoute(ctx context.Context, cluster string, route *cloudprovider.Route) error {
	defer r.vms.invalidate()
	vm, err := r.session.FindVM(ctx, hearth.Ref{Project: r.session.Project, ID: route.Name})
	if vm == nil {
		return err
	}
	podRange, exists := ownRange(vm, cluster)
	if !exists || podRange != route.DestinationCIDR {
		return nil
	}
	if hasRange(vm, podRange) {
		isPodRange := func(allowed api.AllowedAddress) bool { return allowed.Address == podRange }
		if err := r.setAllowedAddresses(ctx, vm.ID, slices.DeleteFunc(allowedAddresses(vm), isPodRange)); err != nil {
			return err
		}
	}
	return r.setLabel(ctx, vm.ID, routeLabel, nil)
}

func (r routes) setAllowedAddresses(ctx context.Context, vmID string, allowed []api.AllowedAddress) error {
	defer r.vms.invalidate()
	_, err := r.session.UpdateNIC(ctx, r.session.Project, vmID, primaryNIC, api.NicUpdate{AllowedAddresses: allowed})
	return err
}
