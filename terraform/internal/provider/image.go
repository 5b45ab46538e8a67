package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"

	"hearth.internal/sdk/api"
)

var images = &kind[image, *image]{
	name: "image", description: "A disk image, an ISO, a container image or a kernel image.",
	lookup: []string{"project", "name"}, writeOnly: []string{"source_file", "source_url", "catalog", "mirror"},
	attributes: attributes{
		"project":     projectAttribute,
		"name":        text(required, "Name, unique in the project.", equivalent(imageLabel), replaces),
		"source_file": conflicting(text(optional, "A local file to upload.", replacesUnlessSameContent), "source_url"),
		"source_url":  text(optional, "A URL to download and then upload. An `http://` URL needs `sha256`.", replacesUnlessSameContent),
		"catalog":     conflicting(text(optional, "An image of the catalog, which the server downloads.", replacesUnlessSameContent), "source_file", "source_url"),
		"mirror":      requiring(text(optional, "Replaces the scheme and host of that image's publisher."), "catalog"),
		"sha256": checked(text(chosen, "SHA-256 of the source. It is verified if given.", equivalent(strings.ToLower), replaces),
			stringvalidator.RegexMatches(regexp.MustCompile(`^[[:xdigit:]]{64}$`), "must be 64 hexadecimal digits")),
		"labels":    labelsAttribute,
		"kernel":    text(chosen, "Name or ID of the kernel image for its VMs under `microvm` and `firecracker`; empty for none.", equivalent(imageLabel)),
		"public":    flag(false, "Let every project use it."),
		"format":    computed("Format of the stored file.", stable),
		"kind":      computed("`disk`, `iso` or `hybrid_iso`.", stable),
		"disk_size": computed("Size of the disk that a guest sees.", stable),
	},
}

type image struct {
	inProject
	labelled
	SourceFile *string `tfsdk:"source_file"`
	SourceURL  *string `tfsdk:"source_url"`
	Catalog    *string `tfsdk:"catalog"`
	Mirror     *string `tfsdk:"mirror"`
	SHA256     *string `tfsdk:"sha256"`
	Kernel     *string `tfsdk:"kernel"`
	Public     bool    `tfsdk:"public"`
	Format     *string `tfsdk:"format"`
	Kind       *string `tfsdk:"kind"`
	DiskSize   *string `tfsdk:"disk_size"`
}

// imageLabel is the same for names that select the same image.
func imageLabel(name string) string { return strings.ReplaceAll(name, ".", "-") }

// A source may move without consequence if `sha256` is configured, which then decides alone.
func replacesUnlessSameContent(c *change) {
	if c.config["sha256"].IsNull() {
		replacesUnlessImported(c)
	}
}

// findImage prefers the project's own image to a public one of the same name.
func (s *session) findImage(ctx context.Context, project, nameOrID string) (*api.ProjectImage, error) {
	all, err := s.AllImages(ctx, project)
	if err != nil {
		return nil, err
	}
	for _, found := range all {
		if found.ID == nameOrID || imageLabel(found.Name) == imageLabel(nameOrID) {
			return &found, nil
		}
	}
	return nil, api.NotFound("the project %q has no image %q", project, nameOrID)
}

// imageName accepts a name or an ID.
func (s *session) imageName(ctx context.Context, project string, reference *string) (*string, error) {
	if reference == nil || !isID(*reference) {
		return reference, nil
	}
	found, err := s.findImage(ctx, project, *reference)
	if err != nil {
		return nil, err
	}
	if named, err := s.findImage(ctx, project, found.Name); err != nil || named.ID != found.ID {
		return nil, errors.Join(err, fmt.Errorf("the project's own image %q hides the public one with the ID %s", found.Name, found.ID))
	}
	return &found.Name, nil
}

func (i *image) create(ctx context.Context, s *session) error {
	if s.IsDryRun() {
		return cmp.Or(i.checkSource(ctx, s), api.ErrNoDryRun)
	}
	created, err := i.importSource(ctx, s)
	if err != nil {
		return err
	}
	i.ID = &created.ID
	for _, warning := range created.Warnings {
		s.diagnostics.AddWarning("Image "+i.Name, warning)
	}
	return i.update(ctx, s, &image{})
}

func (i *image) read(ctx context.Context, s *session) error {
	found, err := s.findImage(ctx, s.project(&i.Project), cmp.Or(value(i.ID), i.Name))
	if err != nil {
		return err
	}
	if isNew := i.ID == nil && (i.SourceFile != nil || i.SourceURL != nil || i.Catalog != nil); isNew && found.Public && !i.Public {
		// A project may have an image of its own with the name of a public one.
		return api.NotFound("the project %q has no image %q of its own", *i.Project, i.Name)
	}
	i.ID, i.Name, i.Public, i.SHA256 = &found.ID, found.Name, found.Public, &found.SHA256
	i.readLabels(found.Labels)
	i.Kernel = value(found.Defaults).Kernel
	if found.Source != nil {
		i.SHA256 = &found.Source.SHA256
	}
	i.Format, i.Kind, i.DiskSize = &found.Format, ptr(cmp.Or(value(found.Kind), "disk")), fromBytes(&found.VirtualSizeBytes)
	return nil
}

func (i *image) update(ctx context.Context, s *session, old *image) (err error) {
	patch := api.ImageUpdate{Labels: i.labelPatch(old.labelled), Kernel: changedFromZero(i.Kernel, old.Kernel)}
	if isChanged := differs(patch, api.ImageUpdate{}); isChanged && old.Public {
		_, err = s.UpdateImage(ctx, imageLabel(i.Name), patch)
	} else if isChanged {
		_, err = s.UpdateProjectImage(ctx, *i.Project, i.Name, patch)
	}
	if err != nil {
		return err
	}
	if i.Public && !old.Public {
		_, err = s.PublishImage(ctx, *i.Project, i.Name)
	} else if old.Public && !i.Public {
		_, err = s.UnpublishImage(ctx, *i.Project, i.Name)
	}
	return err
}

func (i *image) delete(ctx context.Context, s *session) error {
	return s.deleteWhenUnused("Image "+i.Name, "It has been renamed, and is deleted with the last disk that needs it.", func(query ...api.Param) error {
		if i.Public {
			return s.DeleteImage(ctx, imageLabel(i.Name), query...)
		}
		return s.DeleteProjectImage(ctx, *i.Project, i.Name, query...)
	})
}
