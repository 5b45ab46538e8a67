package provider

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"

	"hearth.internal/sdk/api"
)

// checkSource reads the source of a replacement, whose apply first deletes the old image. That of a new image may not
// exist before the apply.
func (i *image) checkSource(ctx context.Context, s *session) error {
	if i.Catalog == nil && s.isReplacement && (i.SourceFile != nil || i.SourceURL != nil) {
		return i.probe(ctx)
	}
	if i.Catalog == nil {
		return nil
	}
	all, err := s.AllCatalogImages(ctx)
	names := convert(all, func(entry api.CatalogImage) string { return entry.Name })
	if err == nil && !slices.Contains(convert(names, imageLabel), imageLabel(*i.Catalog)) {
		return fmt.Errorf("the catalog has no image %q; it has %s", *i.Catalog, strings.Join(names, ", "))
	}
	return err
}

// probe verifies a file, and only starts a download.
func (i *image) probe(ctx context.Context) error {
	if i.SourceURL != nil {
		body, err := fetch(ctx, *i.SourceURL, i.SHA256 != nil)
		if err != nil {
			// Not wrapped: it is not the cluster that is unreachable.
			return fmt.Errorf("cannot download the source: %v", err)
		}
		return body.Close()
	}
	file, err := os.Open(*i.SourceFile)
	if err != nil {
		return err
	}
	defer file.Close()
	if i.SHA256 != nil {
		_, _, err = i.verify(file)
	}
	return err
}

func (i *image) verify(file io.Reader) (sum string, length int64, err error) {
	hash := sha256.New()
	length, err = io.Copy(hash, file)
	sum = hex.EncodeToString(hash.Sum(nil))
	if err == nil && i.SHA256 != nil && !strings.EqualFold(*i.SHA256, sum) {
		err = fmt.Errorf("the source has the SHA-256 %s, not %s; nothing was uploaded", sum, *i.SHA256)
	}
	return sum, length, err
}

func (i *image) importSource(ctx context.Context, s *session) (_ *api.ProjectImage, err error) {
	var file *os.File
	switch project := s.project(&i.Project); {
	case i.Catalog != nil:
		return s.DownloadProjectImage(ctx, project, api.ImageDownload{Name: i.Name, Catalog: i.Catalog, Mirror: i.Mirror, Checksum: i.SHA256})
	case i.SourceFile != nil:
		file, err = os.Open(*i.SourceFile)
	case i.SourceURL != nil:
		file, err = download(ctx, *i.SourceURL, i.SHA256 != nil)
	default:
		err = errors.New("set `source_file`, `source_url` or `catalog`")
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	sum, length, err := i.verify(file)
	if err != nil {
		return nil, err
	}
	return s.ImportProjectImage(ctx, *i.Project, i.Name, &api.Upload{Content: file, Size: length}, api.WithSHA256(sum))
}

// fetch requires HTTPS for every hop unless there is a checksum.
func fetch(ctx context.Context, address string, hasChecksum bool) (io.ReadCloser, error) {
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
	if response.StatusCode != http.StatusOK {
		return nil, errors.Join(fmt.Errorf("%s returned %s", request.URL.Redacted(), response.Status), response.Body.Close())
	}
	return response.Body, nil
}

// download returns a temporary file that has no name.
func download(ctx context.Context, address string, hasChecksum bool) (*os.File, error) {
	body, err := fetch(ctx, address, hasChecksum)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	file, err := os.CreateTemp("", "hearth-image-")
	if err != nil {
		return nil, err
	}
	// Unnamed, it vanishes however the provider ends.
	_ = os.Remove(file.Name())
	if _, err = io.Copy(file, body); err == nil {
		_, err = file.Seek(0, io.SeekStart)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("cannot download the source: %w", err), file.Close())
	}
	return file, nil
}
