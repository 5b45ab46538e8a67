package provider

import (
	"cmp"
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth.internal/sdk/api"
)

var volumes = &kind[volume, *volume]{
	name: "volume", description: "A persistent disk, or a snapshot of one.", lookup: []string{"project", "name"},
	writeOnly: []string{"source_id"}, holdsData: true, replacedBy: otherSource,
	attributes: attributes{
		"project":  projectAttribute,
		"name":     text(required, "Name, unique in the project."),
		"size":     byteSize(chosen, "Size, which can only grow. Default: that of the image or source."),
		"class":    oneOf(text(chosen, "Storage class. A change moves the data. Default: `local`."), "local", "shared", "rbd"),
		"node":     text(chosen, "Node on which a local volume is created. Default: the one with the most free space.", onlyAtCreation, followsClass),
		"pool":     text(chosen, "Storage pool of a local volume. A change moves the data. Default: `default`.", followsClass),
		"image":    conflicting(text(chosen, "Name or ID of an image to copy.", equivalent(imageLabel), replacesUnlessOriginIsLost), "source"),
		"source":   text(chosen, "Name or ID of a volume or snapshot to copy.", orID("source_id"), replacesUnlessSourceIsNamed),
		"snapshot": flag(false, "Make it a read-only snapshot of `source`.", replaces),
		"serial":   computed("A guest finds the disk at `/dev/disk/by-id/virtio-SERIAL`.", stable),

		"labels":              labelsAttribute,
		"source_id":           computed("ID of `source`.", stable),
		"deletion_protection": boolean(chosen, "Refuse to delete or overwrite it."),
	},
}

// replacesUnlessSourceIsNamed leaves a change to another name to otherSource.
func replacesUnlessSourceIsNamed(c *change) {
	if name, isKnown := textOf(c.new); !isKnown || isID(name) || c.old.IsNull() {
		replacesUnlessOriginIsLost(c)
	}
}

// otherSource replaces a volume whose new `source` is another volume. A name that does not exist yet is taken for a rename of
// the source, which must not destroy its copies.
func otherSource(ctx context.Context, s *session, change plannedChange) string {
	planned := fields(change.planned)
	if !change.alters("source") || textIn(planned, "source") == "" || fields(change.prior)["source"].IsNull() {
		return ""
	}
	source, err := s.referencedVolume(ctx, textIn(planned, "project"), textIn(planned, "source"))
	if err != nil && !api.IsNotFound(err) {
		s.diagnostics.AddError("Cannot look up the source of hearth_volume "+textIn(planned, "name"), err.Error())
	}
	if err != nil || source.ID == textIn(planned, "source_id") {
		return ""
	}
	return "source"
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
	labelled
	SourceID *string `tfsdk:"source_id"`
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

// findVolume returns the volume with the ID, or without one that of the name.
func (s *session) findVolume(ctx context.Context, project, name, id string) (*api.Volume, error) {
	return find(name, id, lookups[api.Volume]{
		get:  func(reference string) (*api.Volume, error) { return s.GetVolume(ctx, project, reference) },
		list: func() ([]api.Volume, error) { return s.AllVolumes(ctx, project) },
		idOf: func(volume api.Volume) string { return volume.ID },
	})
}

// referencedVolume accepts a name or an ID.
func (s *session) referencedVolume(ctx context.Context, project, reference string) (*api.Volume, error) {
	if isID(reference) {
		return s.findVolume(ctx, project, "", reference)
	}
	return s.GetVolume(ctx, project, reference)
}

func (v *volume) create(ctx context.Context, s *session) error {
	source, err := s.nameOfOptional(ctx, "volume", s.project(&v.Project), v.Source)
	if err != nil {
		return err
	}
	created, err := s.CreateVolume(ctx, *v.Project, api.VolumeCreate{
		Name: v.Name, SizeBytes: toBytes(v.Size), Class: v.Class, Node: v.Node, Image: v.Image, Source: source, Snapshot: &v.Snapshot,
		Pool: v.Pool, Labels: v.Labels, DeletionProtection: changedFromZero(v.DeletionProtection, nil),
	})
	if err != nil {
		return err
	}
	v.ID = &created.ID
	return s.Wait(ctx, *v.Project, created.Operation)
}

func (v *volume) read(ctx context.Context, s *session) error {
	found, err := s.findVolume(ctx, s.project(&v.Project), v.Name, value(v.ID))
	if err != nil {
		return err
	}
	v.Name = found.Name
	v.readLabels(found.Labels)
	v.ID, v.Size, v.Class, v.Node = &found.ID, fromBytes(&found.SizeBytes), &found.Class, found.Node
	v.Image, v.Source = cmp.Or(found.Image, v.Image), cmp.Or(found.Source, v.Source)
	if v.SourceID == nil && v.Source != nil {
		// The source may be gone.
		source, _ := s.referencedVolume(ctx, *v.Project, *v.Source)
		v.SourceID = nonZero(value(source).ID)
	}
	v.Snapshot, v.Serial, v.Pool, v.DeletionProtection = value(found.Snapshot), &found.Serial, found.Pool, ptr(value(found.DeletionProtection))
	return nil
}

func (v *volume) update(ctx context.Context, s *session, old *volume) error {
	if old.Source != nil && changed(v.Source, old.Source) != nil {
		// The plan has taken this for a rename.
		source, err := s.referencedVolume(ctx, *v.Project, *v.Source)
		if err != nil {
			return err
		}
		if source.ID != value(old.SourceID) {
			return fmt.Errorf("its new source %q is another volume, so it must be replaced; plan again", *v.Source)
		}
	}
	patch := api.VolumeUpdate{
		Labels: v.labelPatch(old.labelled), DeletionProtection: changedFromZero(v.DeletionProtection, old.DeletionProtection),
	}
	// Since the plan, the old name may have passed to another volume.
	current, err := s.findVolume(ctx, *v.Project, old.Name, value(old.ID))
	if err != nil {
		return err
	}
	patch.Name = changed(&v.Name, &current.Name)
	if differs(patch, api.VolumeUpdate{}) {
		if _, err := s.UpdateVolume(ctx, *v.Project, current.Name, patch); err != nil {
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
	if _, err := s.DeleteVolume(ctx, *v.Project, v.Name); api.Kind(err) == "failed_precondition" {
		return fmt.Errorf("%w\n\nIf an attachment or a VM refers to it by name, refer to its `id`: Terraform then releases it first", err)
	} else if err != nil {
		return err
	}
	return s.awaitGone(ctx, func() (string, error) { return "deleting", v.read(ctx, s) })
}

func (v *volume) substitute(attribute string) bool {
	return attribute == "node" || (attribute == "image" && v.Image != nil)
}
