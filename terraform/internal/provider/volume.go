package provider

import (
	"cmp"
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth.internal/sdk/api"
)

var volumes = &kind[volume, *volume]{
	name: "volume", description: "A persistent disk, or a snapshot of one.", lookup: []string{"project", "name"},
	attributes: attributes{
		"project":  projectAttribute,
		"name":     nameAttribute,
		"size":     byteSize(chosen, "Size, which can only grow. Default: that of the image or source."),
		"class":    oneOf(text(chosen, "Storage class. A change moves the data. Default: `local`."), "local", "shared", "rbd"),
		"node":     text(chosen, "Node on which a local volume is created. Default: the one with the most free space.", onlyAtCreation, followsClass),
		"pool":     text(chosen, "Storage pool of a local volume. A change moves the data. Default: `default`.", followsClass),
		"image":    conflicting(text(chosen, "Name or ID of an image to copy.", equivalent(imageLabel), replacesUnlessOriginIsLost), "source"),
		"source":   text(chosen, "Name or ID of a volume or snapshot to copy.", replacesUnlessOriginIsLost),
		"snapshot": flag(false, "Make it a read-only snapshot of `source`.", replaces),
		"serial":   computed("A guest finds the disk at `/dev/disk/by-id/virtio-SERIAL`.", stable),

		"deletion_protection": boolean(chosen, "Refuse to delete or overwrite it."),
	},
}

// onlyAtCreation ignores changes. The node is usually that of a VM, and replacing the VM must not destroy the volume's data.
func onlyAtCreation(c *change) {
	if !c.old.IsNull() {
		c.new = c.old
	}
}

// followsClass makes an attribute of local volumes unknown when the class changes, unless it is configured.
func followsClass(c *change) {
	if c.configured.IsNull() && !c.config["class"].IsNull() && !c.config["class"].Equal(c.state["class"]) {
		c.new = types.StringUnknown()
	}
}

type volume struct {
	inProject
	Size     *string `tfsdk:"size"`
	Class    *string `tfsdk:"class"`
	Node     *string `tfsdk:"node"`
	Pool     *string `tfsdk:"pool"`
	Image    *string `tfsdk:"image"`
	Source   *string `tfsdk:"source"`
	Snapshot bool    `tfsdk:"snapshot"`
	Serial   *string `tfsdk:"serial"`

	DeletionProtection *bool `tfsdk:"deletion_protection"`
}

// referencedVolume accepts a name or an ID.
func (s *session) referencedVolume(ctx context.Context, project, reference string) (*api.Volume, error) {
	if !isID(reference) {
		return s.GetVolume(ctx, project, reference)
	}
	all, err := s.AllVolumes(ctx, project)
	if err != nil {
		return nil, err
	}
	if at := slices.IndexFunc(all, func(volume api.Volume) bool { return volume.ID == reference }); at >= 0 {
		return &all[at], nil
	}
	return nil, api.NotFound("the project %q has no volume with the ID %s", project, reference)
}

func (v *volume) create(ctx context.Context, s *session) error {
	created, err := s.CreateVolume(ctx, s.project(&v.Project), api.VolumeCreate{
		Name: v.Name, SizeBytes: toBytes(v.Size), Class: v.Class, Node: v.Node, Image: v.Image, Source: v.Source, Snapshot: &v.Snapshot,
		Pool: v.Pool, DeletionProtection: changedFromZero(v.DeletionProtection, nil),
	})
	if err != nil {
		return err
	}
	v.ID = &created.ID
	return s.Wait(ctx, *v.Project, created.Operation)
}

func (v *volume) read(ctx context.Context, s *session) error {
	found, err := s.GetVolume(ctx, s.project(&v.Project), v.Name)
	if err != nil {
		return err
	}
	if v.ID != nil && *v.ID != found.ID {
		return api.NotFound("the volume %q has been deleted and created again", v.Name)
	}
	v.ID, v.Size, v.Class, v.Node = &found.ID, fromBytes(&found.SizeBytes), &found.Class, found.Node
	v.Image, v.Source = cmp.Or(found.Image, v.Image), cmp.Or(found.Source, v.Source)
	v.Snapshot, v.Serial, v.Pool, v.DeletionProtection = value(found.Snapshot), &found.Serial, found.Pool, ptr(value(found.DeletionProtection))
	return nil
}

func (v *volume) update(ctx context.Context, s *session, old *volume) error {
	if protection := changedFromZero(v.DeletionProtection, old.DeletionProtection); protection != nil {
		if _, err := s.UpdateVolume(ctx, *v.Project, v.Name, api.VolumeUpdate{DeletionProtection: protection}); err != nil {
			return err
		}
	}
	if changed(v.Class, old.Class) != nil || changed(v.Pool, old.Pool) != nil {
		moved, err := s.MoveVolume(ctx, *v.Project, v.Name, api.DiskMove{Class: v.Class, Pool: v.Pool})
		if err == nil {
			err = s.Wait(ctx, *v.Project, moved.Operation)
		}
		if err != nil {
			return err
		}
	}
	if changed(v.Size, old.Size) == nil {
		return nil
	}
	resized, err := s.ResizeVolume(ctx, *v.Project, v.Name, api.VolumeResize{SizeBytes: *toBytes(v.Size)})
	if err != nil {
		return err
	}
	return s.Poll(ctx, func() (string, error) {
		// If its stopped VM has never created the volume, or has an older agent, the operation stays pending until the VM starts.
		if now, err := s.GetVolume(ctx, *v.Project, v.Name); err == nil && now.VM != nil {
			if vm, err := s.GetVM(ctx, *v.Project, *now.VM); err == nil && vm.State == "stopped" {
				return "", nil
			}
		}
		return s.Progress(ctx, *v.Project, resized.Operation)
	})
}

func (v *volume) delete(ctx context.Context, s *session) error {
	if _, err := s.DeleteVolume(ctx, *v.Project, v.Name); err != nil {
		return err
	}
	return s.awaitGone(ctx, func() (string, error) { return "deleting", v.read(ctx, s) })
}

func (v *volume) substitute(attribute string) bool {
	return attribute == "node" || (attribute == "image" && v.Image != nil)
}

func (v *volume) release(ctx context.Context, s *session) error {
	return s.eachVm(ctx, *v.Project, func(vm *api.Vm) (err error) {
		if value(vm.BootVolume) == v.Name {
			err = s.releaseVm(ctx, *v.Project, vm.Name)
		} else if slices.Contains(vm.Volumes, v.Name) {
			_, err = s.DetachVolume(ctx, *v.Project, v.Name)
		}
		return err
	})
}
