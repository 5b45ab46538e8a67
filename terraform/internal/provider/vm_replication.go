package provider

import (
	"context"

	"hearth.internal/sdk/api"
)

var vmReplications = &kind[vmReplication, *vmReplication]{
	name: "vm_replication", description: "Replicates a VM's local disks to another node.",
	derived: map[string][]string{"id": {"vm"}},
	attributes: attributes{
		"project":    projectAttribute,
		"vm":         text(required, "Name or ID of the VM.", orID("id"), replacesUnlessNamed),
		"node":       text(chosen, "Node that keeps the replica, unless the VM itself is there. Default: the scheduler's choice."),
		"interval_s": number(chosen, "Seconds between runs, from 60 to 604800. Default: 900."),
	},
}

// Its ID is the VM's.
type vmReplication struct {
	common
	Project   *string `tfsdk:"project"`
	VM        string  `tfsdk:"vm"`
	Node      *string `tfsdk:"node"`
	IntervalS *int64  `tfsdk:"interval_s"`
}

func (r *vmReplication) locate(id string) error {
	var vm inProject
	err := vm.locate(id)
	r.Project, r.VM = vm.Project, vm.Name
	return err
}

func (r *vmReplication) find(ctx context.Context, s *session) (*api.Vm, error) {
	if r.ID != nil {
		return s.referencedVm(ctx, s.project(&r.Project), *r.ID)
	}
	return s.referencedVm(ctx, s.project(&r.Project), r.VM)
}

func (r *vmReplication) create(ctx context.Context, s *session) error {
	return r.update(ctx, s, &vmReplication{})
}

func (r *vmReplication) read(ctx context.Context, s *session) error {
	vm, err := r.find(ctx, s)
	if err != nil {
		return err
	}
	if vm.Replication == nil {
		return api.NotFound("the VM %q is not replicated", vm.Name)
	}
	r.ID, r.IntervalS = &vm.ID, &vm.Replication.IntervalS
	// A failover or migration to that node reverses the direction, which is no drift.
	if value(r.Node) != value(vm.Node) {
		r.Node = &vm.Replication.Node
	}
	return nil
}

func (r *vmReplication) update(ctx context.Context, s *session, old *vmReplication) error {
	vm, err := r.find(ctx, s)
	if err != nil {
		return err
	}
	if old.ID != nil && *old.ID != vm.ID {
		return rebind(ctx, s, r, old)
	}
	settings := api.ReplicationSettings{IntervalS: r.IntervalS}
	if value(r.Node) != value(vm.Node) {
		settings.Node = changed(r.Node, old.Node)
	}
	if vm, err = s.SetReplication(ctx, *r.Project, vm.Name, settings); err != nil {
		return err
	}
	r.ID = &vm.ID
	return s.Wait(ctx, *r.Project, vm.Operation)
}

func (r *vmReplication) delete(ctx context.Context, s *session) error {
	vm, err := r.find(ctx, s)
	if err == nil {
		vm, err = s.DeleteReplication(ctx, *r.Project, vm.Name)
	}
	if err != nil {
		return err
	}
	return s.Wait(ctx, *r.Project, vm.Operation)
}
