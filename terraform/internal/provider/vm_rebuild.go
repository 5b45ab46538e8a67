package provider

// A new image or boot source rebuilds a VM: one operation on the server replaces its root disk, and keeps the old one if it fails.

import (
	"cmp"
	"context"
	"slices"

	"hearth.internal/sdk/api"
)

// The attributes that say where a VM's root disk comes from.
var bootSources = []string{"image", "boot_volume", "clone", "clone_snapshot"}

// replacesIfBootVolumeIs replaces a VM together with its boot volume. Terraform destroys that volume before it would update
// the VM, and the volume cannot be deleted while the VM boots from it. Data disks would be lost, so a VM with them is kept.
func replacesIfBootVolumeIs(c *change) {
	c.replace = !c.old.IsNull() && c.new.IsUnknown() && c.state["data_disks"].IsNull()
}

// plansRebuild tells whether an update gives up a root disk of the VM's own.
func plansRebuild(ctx context.Context, s *session, change plannedChange) bool {
	prior := fields(change.prior)
	planned := fields(change.planned)
	isPlanned := func(name string) bool { return !planned[name].IsNull() }
	altered := slices.DeleteFunc(slices.Clone(bootSources), func(name string) bool { return !change.alters(name) })
	project := textIn(prior, "project")
	switch image, clone := textIn(planned, "image"), textIn(planned, "clone"); {
	case len(altered) == 0 || !prior["boot_volume"].IsNull() || !slices.ContainsFunc(bootSources, isPlanned):
		return false
	case s.adopts && (prior["image"].IsNull() || !(isPlanned("image") || isPlanned("boot_volume"))):
		return false
	case image != "":
		return !s.isImage(ctx, project, image, textIn(prior, "image_id"))
	case clone != "" && !prior["clone"].IsNull() && len(altered) == 1 && altered[0] == "clone":
		source, err := s.referencedVm(ctx, project, clone)
		if api.IsNotFound(err) {
			s.diagnostics.AddWarning("hearth_vm "+textIn(prior, "name")+" may get a new root disk",
				"It keeps its disk if this plan renames its source to "+clone+".")
			return false
		}
		return err != nil || source.ID != textIn(prior, "source_id")
	}
	return true
}

// isImage tells whether a name or ID selects the image with the given ID.
func (s *session) isImage(ctx context.Context, project, reference, id string) bool {
	found, err := s.findImage(ctx, project, reference)
	return reference == id || (err == nil && found.ID == id)
}

// needsRebuild tells whether the boot source is another one. A source that has only been renamed is the same.
func (v *vm) needsRebuild(ctx context.Context, s *session, old *vm, current *api.Vm) (bool, error) {
	// The API does not report a clone's source, and a VM that was restored from a backup has no image.
	if s.adopts && (cmp.Or(old.Image, old.BootVolume) == nil || cmp.Or(v.Image, v.BootVolume) == nil) {
		return false, nil
	}
	switch {
	case v.Image != nil:
		return differs(v.Image, old.Image) && !s.isImage(ctx, *v.Project, *v.Image, current.ImageID), nil
	case v.BootVolume != nil && differs(v.BootVolume, old.BootVolume):
		volume, err := s.referencedVolume(ctx, *v.Project, *v.BootVolume)
		return err == nil && volume.Name != value(current.BootVolume), err
	case v.Clone != nil && differs(v.Clone, old.Clone):
		source, err := s.referencedVm(ctx, *v.Project, *v.Clone)
		return err == nil && (source.ID != value(old.SourceID) || differs(v.CloneSnapshot, old.CloneSnapshot)), err
	case v.Clone != nil:
		return differs(v.CloneSnapshot, old.CloneSnapshot), nil
	}
	// A VM without any source keeps its own root disk.
	return v.BootVolume == nil && old.BootVolume != nil, nil
}

// rebuild applies the patch with the new root disk, and leaves the VM stopped.
func (v *vm) rebuild(ctx context.Context, s *session, name string, patch api.VmUpdate) (*api.Vm, error) {
	request := api.VmRebuild{CloneSnapshot: v.CloneSnapshot, DiskBytes: toBytes(v.DiskSize), Start: ptr(false)}
	var err error
	switch {
	case v.BootVolume != nil:
		request.DiskBytes = nil
		request.BootVolume, err = s.nameOfOptional(ctx, "volume", *v.Project, v.BootVolume)
	case v.Clone != nil:
		request.Clone, err = s.nameOfOptional(ctx, "vm", *v.Project, v.Clone)
	default:
		request.Image, err = s.imageName(ctx, *v.Project, v.Image)
	}
	if err != nil {
		return nil, err
	}
	patch.DiskBytes = nil
	request.Update = &patch
	return s.RebuildVM(ctx, *v.Project, name, request)
}
