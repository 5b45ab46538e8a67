package provider

import (
	"cmp"
	"context"
	"fmt"

	"hearth.internal/sdk/api"
)

var volumeAttachments = &kind[volumeAttachment, *volumeAttachment]{
	name: "volume_attachment", description: "Attaches a volume to a VM.",
	derived: map[string][]string{"id": {"volume"}, "vm_id": {"vm"}}, replacedBy: otherVolume,
	attributes: attributes{
		"project": projectAttribute,
		"volume":  text(required, "Name or ID of the volume.", orID("id"), replacesUnlessNamed),
		"vm":      text(required, "Name or ID of the VM.", orID("vm_id"), replacesUnlessNamed),
		"vm_id":   computed("ID of the VM.", stable),

		"stop_before_detach": boolean(optional, "Shut the VM down for the detach, and start it again afterwards."),
	},
}

// otherVolume replaces an attachment that names another existing volume, so that the old one is detached before it is destroyed.
func otherVolume(ctx context.Context, s *session, change plannedChange) string {
	prior := fields(change.prior)
	name := textIn(fields(change.planned), "volume")
	if !change.alters("volume") || name == "" {
		return ""
	}
	if found, err := s.referencedVolume(ctx, textIn(prior, "project"), name); err != nil || found.ID == textIn(prior, "id") {
		return ""
	}
	return "volume"
}

// Its ID is the volume's.
type volumeAttachment struct {
	common
	Project *string `tfsdk:"project"`
	Volume  string  `tfsdk:"volume"`
	VM      string  `tfsdk:"vm"`
	VMID    *string `tfsdk:"vm_id"`

	StopBeforeDetach *bool `tfsdk:"stop_before_detach"`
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
	return s.Wait(ctx, project, volume.Operation)
}

func (a *volumeAttachment) read(ctx context.Context, s *session) error {
	project := s.project(&a.Project)
	volume, err := s.referencedVolume(ctx, project, cmp.Or(value(a.ID), a.Volume))
	if err != nil {
		return err
	}
	if volume.VM == nil {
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
	if a.Volume != volume.ID {
		a.Volume = volume.Name
	}
	return nil
}

func (a *volumeAttachment) update(ctx context.Context, s *session, old *volumeAttachment) error {
	volume, err := s.referencedVolume(ctx, *a.Project, cmp.Or(value(a.ID), a.Volume))
	if err != nil {
		return err
	}
	isOtherVm, err := s.isOtherVm(ctx, *a.Project, cmp.Or(value(a.VMID), a.VM), old.VMID)
	if err != nil || (!isOtherVm && volume.ID == value(old.ID)) {
		return err
	}
	a.Volume = volume.Name
	return rebind(ctx, s, a, old)
}

func (a *volumeAttachment) delete(ctx context.Context, s *session) error {
	detach := func() error {
		volume, err := s.referencedVolume(ctx, *a.Project, a.Volume)
		if err == nil {
			volume, err = s.DetachVolume(ctx, *a.Project, volume.Name)
		}
		if err != nil {
			return err
		}
		return s.Wait(ctx, *a.Project, volume.Operation)
	}
	vm, err := s.referencedVm(ctx, *a.Project, a.VM)
	switch {
	case err != nil:
		return err
	case value(a.StopBeforeDetach):
		return s.whileStopped(ctx, *a.Project, vm.Name, detach)
	case s.IsDryRun() && value(vm.Paused):
		return uncertainError{fmt.Errorf("the VM %q is paused and cannot release the disk; resume it, or first apply `stop_before_detach`", vm.Name)}
	}
	return detach()
}
