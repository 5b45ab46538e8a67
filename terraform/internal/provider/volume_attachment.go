package provider

import (
	"context"

	"hearth/terraform/internal/api"
)

var volumeAttachments = &kind[volumeAttachment, *volumeAttachment]{
	name: "volume_attachment", description: "Attaches a volume to a VM.",
	attributes: attributes{
		"project": projectAttribute,
		"volume":  text(required, "Name or ID of the volume.", orID("id"), replaces),
		"vm":      text(required, "Name or ID of the VM.", orID("vm_id"), replaces),
		"vm_id":   computed("ID of the VM.", stable),
	},
}

// Its ID is the volume's.
type volumeAttachment struct {
	common
	Project *string `tfsdk:"project"`
	Volume  string  `tfsdk:"volume"`
	VM      string  `tfsdk:"vm"`
	VMID    *string `tfsdk:"vm_id"`
}

func (a *volumeAttachment) locate(id string) error {
	var volume inProject
	err := volume.locate(id)
	a.Project, a.Volume = volume.Project, volume.Name
	return err
}

func (a *volumeAttachment) create(ctx context.Context, s *session) error {
	project := s.project(&a.Project)
	volume, err := s.referencedVolume(ctx, project, a.Volume)
	if err != nil {
		return err
	}
	vm, err := s.referencedVm(ctx, project, a.VM)
	if err != nil {
		return err
	}
	if volume, err = s.AttachVolume(ctx, project, volume.Name, api.VolumeAttach{VM: vm.Name}); err != nil {
		return err
	}
	a.ID = &volume.ID
	return s.await(ctx, project, volume.Operation)
}

func (a *volumeAttachment) read(ctx context.Context, s *session) error {
	project := s.project(&a.Project)
	volume, err := s.referencedVolume(ctx, project, a.Volume)
	if err != nil {
		return err
	}
	if volume.VM == nil || (a.ID != nil && *a.ID != volume.ID) {
		return api.NotFound("the volume %q is not attached", volume.Name)
	}
	vm, err := s.GetVM(ctx, project, *volume.VM)
	if err != nil {
		return err
	}
	// An attachment to another VM is not this one, and is not for this one to detach.
	if a.VM != "" && a.VM != vm.Name && a.VM != vm.ID && value(a.VMID) != vm.ID {
		return api.NotFound("the volume %q is attached to the VM %q", volume.Name, vm.Name)
	}
	a.ID, a.VMID = &volume.ID, &vm.ID
	if a.VM != vm.ID {
		a.VM = vm.Name
	}
	return nil
}

// Only `timeouts` changes in place.
func (*volumeAttachment) update(context.Context, *session, *volumeAttachment) error { return nil }

func (a *volumeAttachment) delete(ctx context.Context, s *session) error {
	volume, err := s.referencedVolume(ctx, *a.Project, a.Volume)
	if err == nil {
		volume, err = s.DetachVolume(ctx, *a.Project, volume.Name)
	}
	if err != nil {
		return err
	}
	return s.await(ctx, *a.Project, volume.Operation)
}
