package cloud

import (
	"context"
	"fmt"
	"slices"
	"strings"

	v1 "k8s.io/api/core/v1"
	cloudprovider "k8s.io/cloud-provider"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

const providerIDPrefix = ProviderName + "://"

// The keys of a VM's node selector that give its topology. The selector holds through migrations; the VM's node does not.
const (
	zoneKey   = "zone"
	regionKey = "region"
)

type instances struct{ *Cloud }

// vmRef returns false for a node that is not initialized yet, or is not a Hearth VM.
func vmRef(node *v1.Node) (hearth.Ref, bool) {
	text, isHearth := strings.CutPrefix(node.Spec.ProviderID, providerIDPrefix)
	ref, isValid := hearth.ParseRef(text)
	return ref, isHearth && isValid
}

func firstVM(vms []api.Vm, matches func(api.Vm) bool) *api.Vm {
	if index := slices.IndexFunc(vms, matches); index >= 0 {
		return &vms[index]
	}
	return nil
}

// vmOfNode returns nil if the list lacks the node's VM.
func vmOfNode(vms []api.Vm, node *v1.Node) *api.Vm {
	if node.Spec.ProviderID != "" {
		ref, isHearth := vmRef(node)
		return firstVM(vms, func(vm api.Vm) bool { return isHearth && vm.ID == ref.ID })
	}
	if vm := firstVM(vms, func(vm api.Vm) bool { return strings.EqualFold(vm.ID, node.Status.NodeInfo.SystemUUID) }); vm != nil {
		return vm
	}
	// A restored VM has the SMBIOS UUID of its original, and a microVM has none.
	return firstVM(vms, func(vm api.Vm) bool { return vm.Name == node.Name || strings.TrimSuffix(vm.DNSName, ".") == node.Name })
}

// InstanceExists makes Kubernetes delete the node if it returns false, so it does that only on proof.
func (i instances) InstanceExists(ctx context.Context, node *v1.Node) (bool, error) {
	ref, isHearth := vmRef(node)
	if !isHearth {
		return true, nil
	}
	vms, err := i.vms.list(ctx, usualMaxAge)
	if err != nil {
		return true, err
	}
	if vmOfNode(vms, node) != nil {
		return true, nil
	}
	if len(vms) > 0 && vms[0].ProjectID != ref.Project && i.session.Project != ref.Project {
		return true, fmt.Errorf("node `%s` is not in project `%s`; check HEARTH_PROJECT", node.Name, i.session.Project)
	}
	vm, err := i.session.FindVM(ctx, ref)
	return vm != nil || err != nil, err
}

func (i instances) InstanceShutdown(ctx context.Context, node *v1.Node) (bool, error) {
	if _, isHearth := vmRef(node); !isHearth {
		return false, nil
	}
	vms, err := i.vms.list(ctx, usualMaxAge)
	if err != nil {
		return false, err
	}
	vm := vmOfNode(vms, node)
	return vm != nil && vm.State == "stopped", nil
}

func (i instances) InstanceMetadata(ctx context.Context, node *v1.Node) (*cloudprovider.InstanceMetadata, error) {
	vms, err := i.vms.list(ctx, usualMaxAge)
	if node.Spec.ProviderID == "" {
		// The provider ID is permanent. An older list could have a deleted VM of the same name.
		vms, err = i.vms.list(ctx, newNodeMaxAge)
	}
	if err != nil {
		return nil, err
	}
	vm := vmOfNode(vms, node)
	if vm == nil {
		return nil, fmt.Errorf("no VM of project `%s` has the provider ID, system UUID or name of node `%s`", i.session.Project, node.Name)
	}
	return &cloudprovider.InstanceMetadata{
		ProviderID:    providerIDPrefix + hearth.Ref{Project: vm.ProjectID, ID: vm.ID}.String(),
		InstanceType:  fmt.Sprintf("%dvcpu-%dmib", vm.Vcpus, vm.MemoryBytes>>20),
		NodeAddresses: nodeAddresses(vm),
		Zone:          vm.NodeSelector[zoneKey],
		Region:        vm.NodeSelector[regionKey],
	}, nil
}

// nodeAddresses lists the primary NIC's IPv4 address first, which makes it the node's IP.
func nodeAddresses(vm *api.Vm) []v1.NodeAddress {
	var addresses []v1.NodeAddress
	add := func(kind v1.NodeAddressType, text string) {
		address := v1.NodeAddress{Type: kind, Address: text}
		if text != "" && !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	add(v1.NodeInternalIP, hearth.Value(vm.Address))
	for _, nic := range vm.Nics {
		add(v1.NodeInternalIP, hearth.Value(nic.Address))
		add(v1.NodeInternalIP, hearth.Value(nic.Ipv6Address))
	}
	for _, floatingIP := range vm.FloatingIps {
		add(v1.NodeExternalIP, floatingIP.Address)
	}
	add(v1.NodeInternalDNS, strings.TrimSuffix(vm.DNSName, "."))
	return addresses
}
