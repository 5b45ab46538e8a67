package provider

import (
	"context"
	"net/netip"

	"hearth.internal/sdk/api"
)

var floatingIPs = &kind[floatingIP, *floatingIP]{
	name: "floating_ip", description: "An external address of a project.", lookup: []string{"project", "name"},
	dependsOnOthers: []string{"pool", "address", "vm", "nic"},
	attributes: attributes{
		"project":     projectAttribute,
		"name":        nameAttribute,
		"pool":        poolAttribute,
		"address":     externalAddressAttribute,
		"description": text(optional, "Free text."),
		"vm":          text(optional, "Name or ID of the VM that it is attached to.", orID("vm_id")),
		"nic":         number(optional, "Index of that VM's NIC. Default: 0."),
		"vm_id":       computed("ID of that VM."),
		"labels":      labelsAttribute,
		"dns_name":    computed("The DNS name that resolves to it.", stable),
	},
}

var (
	poolAttribute            = text(chosen, "The pool to allocate from. Default: that of `address`, or the default pool.", replaces)
	externalAddressAttribute = text(chosen, "The address. Default: the lowest free one.", equivalent(plainAddress), replaces)
)

func plainAddress(text string) string {
	if address, err := netip.ParseAddr(text); err == nil {
		return address.String()
	}
	return text
}

type floatingIP struct {
	namedInProject
	labelled
	Pool        *string `tfsdk:"pool"`
	Address     *string `tfsdk:"address"`
	Description *string `tfsdk:"description"`
	VM          *string `tfsdk:"vm"`
	NIC         *int64  `tfsdk:"nic"`
	VMID        *string `tfsdk:"vm_id"`
	DNSName     *string `tfsdk:"dns_name"`
}

func (f *floatingIP) create(ctx context.Context, s *session) error {
	request := api.FloatingIpCreate{Name: f.Name, Pool: f.Pool, Address: f.Address, Description: f.Description, NIC: f.NIC, Labels: f.Labels}
	project := s.project(&f.Project)
	if f.VM != nil {
		vm, err := s.referencedVm(ctx, project, *f.VM)
		if err != nil {
			return err
		}
		request.VM = &vm.Name
	}
	_, err := s.CreateFloatingIP(ctx, project, request)
	if err == nil {
		f.found()
	}
	return err
}

func (f *floatingIP) read(ctx context.Context, s *session) error {
	found, err := s.GetFloatingIP(ctx, s.project(&f.Project), f.Name)
	if err != nil {
		return err
	}
	f.found()
	f.readLabels(found.Labels)
	f.Pool, f.Address, f.Description, f.DNSName = &found.Pool, &found.Address, nonZero(found.Description), &found.DNSName
	f.VM, f.NIC, f.VMID = found.VM, nonZero(value(found.NIC)), nil
	if found.VM == nil {
		return nil
	}
	vm, err := s.GetVM(ctx, *f.Project, *found.VM)
	if err == nil {
		f.VMID = &vm.ID
	} else if api.IsNotFound(err) {
		// The VM has just been deleted; the address has not.
		f.VM, err = nil, nil
	}
	return err
}

func (f *floatingIP) update(ctx context.Context, s *session, old *floatingIP) error {
	if labels := f.labelPatch(old.labelled); labels != nil || differs(f.Description, old.Description) {
		request := api.FloatingIpUpdate{Description: ptr(value(f.Description)), Labels: labels}
		if _, err := s.UpdateFloatingIP(ctx, *f.Project, f.Name, request); err != nil {
			return err
		}
	}
	if !differs(f.VM, old.VM) && !differs(f.NIC, old.NIC) {
		return nil
	}
	if !s.IsDryRun() {
		s.handovers.changedIPs.Store(*f.Project+"/"+f.Name, true)
	}
	if f.VM == nil {
		_, err := s.DetachFloatingIP(ctx, *f.Project, f.Name)
		return err
	}
	vm, err := s.referencedVm(ctx, *f.Project, *f.VM)
	if err == nil {
		_, err = s.AttachFloatingIP(ctx, *f.Project, f.Name, api.FloatingIpAttach{VM: vm.Name, NIC: f.NIC})
	}
	return err
}

func (f *floatingIP) delete(ctx context.Context, s *session) error {
	if f.VM != nil {
		if _, err := s.DetachFloatingIP(ctx, *f.Project, f.Name); err != nil {
			return err
		}
	}
	return s.DeleteFloatingIP(ctx, *f.Project, f.Name)
}

func (f *floatingIP) substitute(attribute string) bool {
	if attribute == "vm" {
		f.VM, f.NIC = nil, nil
	}
	return attribute == "description"
}
