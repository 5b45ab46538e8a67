package provider

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"

	"hearth/terraform/internal/api"
)

var images = &kind[image, *image]{
	name: "image", description: "A disk image or an ISO.",
	lookup: []string{"project", "name"}, writeOnly: []string{"source_file", "source_url"},
	attributes: attributes{
		"project":     projectAttribute,
		"name":        text(required, "Name, unique in the project.", equivalent(imageLabel), replaces),
		"source_file": conflicting(text(optional, "A local file to upload.", replacesUnlessSameContent), "source_url"),
		"source_url":  text(optional, "A URL to download and then upload. An `http://` URL needs `sha256`.", replacesUnlessSameContent),
		"sha256": checked(text(chosen, "SHA-256 of the source. It is verified if given.", equivalent(strings.ToLower), replaces),
			stringvalidator.RegexMatches(regexp.MustCompile(`^[[:xdigit:]]{64}$`), "must be 64 hexadecimal digits")),
		"public":    flag(false, "Let every project use it."),
		"format":    computed("Format of the stored file.", stable),
		"kind":      computed("`disk`, `iso` or `hybrid_iso`.", stable),
		"disk_size": computed("Size of the disk that a guest sees.", stable),
	},
}

type image struct {
	inProject
	SourceFile *string `tfsdk:"source_file"`
	SourceURL  *string `tfsdk:"source_url"`
	SHA256     *string `tfsdk:"sha256"`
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
	file, err := i.open(ctx)
	if err != nil {
		return err
	}
	defer file.Close()
	hash := sha256.New()
	length, err := io.Copy(hash, file)
	if err != nil {
		return err
	}
	sum := hex.EncodeToString(hash.Sum(nil))
	if i.SHA256 != nil && !strings.EqualFold(*i.SHA256, sum) {
		return fmt.Errorf("the source has the SHA-256 %s, not %s; nothing was uploaded", sum, *i.SHA256)
	}
	created, err := s.ImportProjectImage(ctx, s.project(&i.Project), i.Name, sum, &api.Upload{Content: file, Size: length})
	if err != nil {
		return err
	}
	i.ID = &created.ID
	for _, warning := range created.Warnings {
		s.diagnostics.AddWarning("Image "+i.Name, warning)
	}
	return i.update(ctx, s, &image{})
}

func (i *image) open(ctx context.Context) (*os.File, error) {
	switch {
	case i.SourceFile != nil:
		return os.Open(*i.SourceFile)
	case i.SourceURL != nil:
		return download(ctx, *i.SourceURL, i.SHA256 != nil)
	}
	return nil, errors.New("set `source_file` or `source_url`")
}

// download returns a temporary file that has no name. Without a checksum, every hop must be HTTPS.
func download(ctx context.Context, address string, hasChecksum bool) (*os.File, error) {
	const maxRedirects = 10
	check := func(request *http.Request, before []*http.Request) error {
		if request.URL.Scheme != "https" && !hasChecksum {
			return fmt.Errorf("%s is not HTTPS; set `sha256`", request.URL.Redacted())
		}
		if len(before) > maxRedirects {
			return errors.New("too many redirects")
		}
		return nil
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err == nil {
		err = check(request, nil)
	}
	if err != nil {
		return nil, err
	}
	// The checksum is that of the file as it is served.
	request.Header.Set("Accept-Encoding", "identity")
	response, err := (&http.Client{CheckRedirect: check}).Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s returned %s", request.URL.Redacted(), response.Status)
	}
	file, err := os.CreateTemp("", "hearth-image-")
	if err != nil {
		return nil, err
	}
	// Unnamed, it vanishes however the provider ends.
	_ = os.Remove(file.Name())
	if _, err = io.Copy(file, response.Body); err == nil {
		_, err = file.Seek(0, io.SeekStart)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("cannot download %s: %w", request.URL.Redacted(), err), file.Close())
	}
	return file, nil
}

func (i *image) read(ctx context.Context, s *session) error {
	found, err := s.findImage(ctx, s.project(&i.Project), cmp.Or(value(i.ID), i.Name))
	if err != nil {
		return err
	}
	if isNew := i.ID == nil && (i.SourceFile != nil || i.SourceURL != nil); isNew && found.Public && !i.Public {
		// A project may have an image of its own with the name of a public one.
		return api.NotFound("the project %q has no image %q of its own", *i.Project, i.Name)
	}
	i.ID, i.Name, i.Public, i.SHA256 = &found.ID, found.Name, found.Public, &found.SHA256
	if found.Source != nil {
		i.SHA256 = &found.Source.SHA256
	}
	i.Format, i.Kind, i.DiskSize = &found.Format, ptr(cmp.Or(value(found.Kind), "disk")), fromBytes(&found.VirtualSizeBytes)
	return nil
}

func (i *image) update(ctx context.Context, s *session, old *image) (err error) {
	if i.Public && !old.Public {
		_, err = s.PublishImage(ctx, *i.Project, i.Name)
	} else if old.Public && !i.Public {
		_, err = s.UnpublishImage(ctx, *i.Project, i.Name)
	}
	return err
}

func (i *image) delete(ctx context.Context, s *session) error {
	if i.Public {
		return s.DeleteImage(ctx, imageLabel(i.Name))
	}
	return s.DeleteProjectImage(ctx, *i.Project, i.Name)
}
