package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

var vmNics = &kind[vmNic, *vmNic]{
	name: "vm_nic", description: "A secondary network interface of a VM.",
	dependsOnOthers: []string{"network", "address", "ipv6_address", "mac", "security_groups", "allowed_addresses", "trunk_vlans"},
	derived:         map[string][]string{"id": {"vm"}, "vm_id": {"vm"}, "address": {"network"}, "ipv6_address": {"network", "address", "mac"}},
	attributes: attributes{
		"project":                 projectAttribute,
		"vm":                      text(required, "Name or ID of the VM.", orID("vm_id"), replacesUnlessNamed),
		"index":                   nicIndexAttribute(),
		"network":                 text(optional, "Its network. Default: the one shared by all projects."),
		"address":                 text(chosen, "IPv4 address. Default: a free one."),
		"mac":                     text(chosen, "MAC address. Default: a generated one.", equivalent(strings.ToLower)),
		"security_groups":         allowList("Security groups.", "the project's `default` group"),
		"model":                   oneOf(text(chosen, "Model of the card. Default: the VM's `nic_model`."), "virtio", "e1000", "e1000e", "vmxnet3"),
		"pci_address":             text(chosen, "PCI address of the card. If it is empty, the node chooses."),
		"boot_index":              number(chosen, "Its place in the boot order. With 0, the VM does not boot from it."),
		"mtu":                     number(optional, "The MTU that DHCP announces. Default: that of its network."),
		"ingress_bits_per_second": number(optional, "Limit of the traffic to the guest."),
		"egress_bits_per_second":  number(optional, "Limit of the traffic from the guest."),
		"allowed_addresses": schema.SetNestedAttribute{
			Optional: true, Description: "Further addresses that it may use.",
			NestedObject: schema.NestedAttributeObject{Attributes: attributes{
				"address": text(required, "A virtual IP, or a range that is routed to it."),
				"mac":     text(optional, "A further source MAC address."),
			}},
		},
		"vm_id":        computed("ID of the VM.", stable),
		"ipv6_address": text(chosen, "IPv6 address. It can be chosen from a static range of a bridged network."),
		"trunk_vlans":  numberSet(optional, "On a bridged network, the VLANs whose tagged frames pass, unfiltered."),
		"unfiltered":   flag(false, "On a bridged network, turn anti-spoofing and security groups off."),
	},
}

func nicIndexAttribute() schema.Attribute {
	attribute := number(required, "Its number, from 1 to 7.", replaces)
	attribute.Validators = append(attribute.Validators, int64validator.Between(1, 7))
	return attribute
}

type vmNic struct {
	common
	Project          *string          `tfsdk:"project"`
	VM               string           `tfsdk:"vm"`
	Index            int64            `tfsdk:"index"`
	Network          *string          `tfsdk:"network"`
	Address          *string          `tfsdk:"address"`
	MAC              *string          `tfsdk:"mac"`
	SecurityGroups   []string         `tfsdk:"security_groups"`
	Model            *string          `tfsdk:"model"`
	PCIAddress       *string          `tfsdk:"pci_address"`
	BootIndex        *int64           `tfsdk:"boot_index"`
	MTU              *int64           `tfsdk:"mtu"`
	Ingress          *int64           `tfsdk:"ingress_bits_per_second"`
	Egress           *int64           `tfsdk:"egress_bits_per_second"`
	AllowedAddresses []allowedAddress `tfsdk:"allowed_addresses"`
	VMID             *string          `tfsdk:"vm_id"`
	IPv6Address      *string          `tfsdk:"ipv6_address"`
	TrunkVLANs       []int64          `tfsdk:"trunk_vlans"`
	Unfiltered       *bool            `tfsdk:"unfiltered"`
}

type allowedAddress struct {
	Address string  `tfsdk:"address"`
	MAC     *string `tfsdk:"mac"`
}

func (n *vmNic) locate(id string) (err error) {
	parts := strings.Split(id, "/")
	if len(parts) == 3 {
		n.Project, n.VM = &parts[0], parts[1]
		n.Index, err = strconv.ParseInt(parts[2], 10, 8)
	}
	if err != nil || n.Index < 1 {
		return errors.New("expected PROJECT/VM/INDEX, with an index from 1")
	}
	return nil
}

func (n *vmNic) findVm(ctx context.Context, s *session) (*api.Vm, error) {
	if n.VMID == nil {
		return s.referencedVm(ctx, s.project(&n.Project), n.VM)
	}
	return s.findVm(ctx, *n.Project, n.VM, *n.VMID)
}

// change applies a request to the VM, and waits for it.
func (n *vmNic) change(ctx context.Context, s *session, request func(vm string) (*api.Vm, error)) error {
	vm, err := n.findVm(ctx, s)
	if err == nil {
		vm, err = request(vm.Name)
	}
	if err != nil {
		return err
	}
	n.ID, n.VMID = ptr(fmt.Sprint(vm.ID, "/", n.Index)), &vm.ID
	return s.Wait(ctx, *n.Project, vm.Operation)
}

func (n *vmNic) allowed() []api.AllowedAddress {
	return orEmpty(convert(n.AllowedAddresses, func(a allowedAddress) api.AllowedAddress { return api.AllowedAddress(a) }))
}

// unfilteredUnless omits a setting that is already in effect, because older servers refuse the field.
func (n *vmNic) unfilteredUnless(current bool) *bool {
	if value(n.Unfiltered) == current {
		return nil
	}
	return ptr(!current)
}

func (n *vmNic) create(ctx context.Context, s *session) error {
	return n.change(ctx, s, func(vm string) (*api.Vm, error) {
		return s.AddNIC(ctx, *n.Project, vm, api.NicCreate{
			Index: &n.Index, Network: n.Network, Address: n.Address, MAC: n.MAC, SecurityGroups: n.SecurityGroups,
			AllowedAddresses: n.allowed(), MTU: n.MTU, IngressBitsPerSecond: n.Ingress, EgressBitsPerSecond: n.Egress,
			Ipv6Address: n.IPv6Address, TrunkVlans: nonEmpty(n.TrunkVLANs), Unfiltered: n.unfilteredUnless(false),
			Model: n.Model, PciAddress: nonZero(value(n.PCIAddress)), BootIndex: nonZero(value(n.BootIndex)),
		})
	})
}

func nicOf(vm *api.Vm, index int64) *api.Nic {
	if at := slices.IndexFunc(vm.Nics, func(nic api.Nic) bool { return nic.Index == index }); at >= 0 {
		return &vm.Nics[at]
	}
	return nil
}

func (n *vmNic) read(ctx context.Context, s *session) error {
	vm, err := n.findVm(ctx, s)
	if err != nil {
		return err
	}
	found := nicOf(vm, n.Index)
	if found == nil {
		return api.NotFound("the VM %q has no NIC %d", vm.Name, n.Index)
	}
	n.ID, n.VMID, n.VM = ptr(fmt.Sprint(vm.ID, "/", n.Index)), &vm.ID, vm.Name
	n.Network, n.Address, n.IPv6Address, n.MAC = found.Network, found.Address, found.Ipv6Address, &found.MAC
	n.SecurityGroups, n.MTU = withoutDefault(found.SecurityGroups), found.MTU
	n.TrunkVLANs, n.Unfiltered = nonEmpty(found.TrunkVlans), ptr(value(found.Unfiltered))
	n.Model, n.PCIAddress, n.BootIndex = found.Model, ptr(value(found.PciAddress)), ptr(value(found.BootIndex))
	n.Ingress, n.Egress = found.IngressBitsPerSecond, found.EgressBitsPerSecond
	n.AllowedAddresses = convert(found.AllowedAddresses, func(a api.AllowedAddress) allowedAddress { return allowedAddress(a) })
	return nil
}

func (n *vmNic) update(ctx context.Context, s *session, old *vmNic) error {
	if n.VM != old.VM {
		if isOther, err := s.isOtherVm(ctx, *n.Project, n.VM, old.VMID); err != nil {
			return err
		} else if isOther {
			return rebind(ctx, s, n, old)
		}
	}
	var vlans []int64
	if !slices.Equal(n.TrunkVLANs, old.TrunkVLANs) {
		vlans = orEmpty(n.TrunkVLANs)
	}
	return n.change(ctx, s, func(vm string) (*api.Vm, error) {
		return s.UpdateNIC(ctx, *n.Project, vm, fmt.Sprint(n.Index), api.NicUpdate{
			SecurityGroups: orEmpty(n.SecurityGroups), AllowedAddresses: n.allowed(), MTU: ptr(value(n.MTU)),
			IngressBitsPerSecond: ptr(value(n.Ingress)), EgressBitsPerSecond: ptr(value(n.Egress)),
			Network: changed(ptr(value(n.Network)), ptr(value(old.Network))), Address: changed(n.Address, old.Address),
			Ipv6Address: changed(n.IPv6Address, old.IPv6Address), MAC: changed(n.MAC, old.MAC),
			TrunkVlans: vlans, Unfiltered: n.unfilteredUnless(value(old.Unfiltered)),
			Model: changed(n.Model, old.Model), PciAddress: changedFromZero(n.PCIAddress, old.PCIAddress),
			BootIndex: changedFromZero(n.BootIndex, old.BootIndex),
		})
	})
}

func (n *vmNic) delete(ctx context.Context, s *session) error {
	return n.change(ctx, s, func(vm string) (*api.Vm, error) { return s.RemoveNIC(ctx, *n.Project, vm, fmt.Sprint(n.Index)) })
}
