package provider

import (
"context"
"crypto/sha256"
"encoding/hex"
"io"
"net/http"
"errors"
"fmt"
"os"
"slices"
"strings"

"hearth.internal/sdk/api"
)

// checkSource finds the mistakes that need no transfer.
func (i *image) checkSource(ctx context.Context, s *session) error {
if i.SourceFile != nil {
_, err := os.Stat(*i.SourceFile)
if err != nil && !s.isReplacement {
// The apply may write the file.
return doubt{err}
}
return err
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
hash := sha256.New()
length, err := io.Copy(hash, file)
if err != nil {
return nil, err
}
sum := hex.EncodeToString(hash.Sum(nil))
if i.SHA256 != nil && !strings.EqualFold(*i.SHA256, sum) {
return nil, fmt.Errorf("the source has the SHA-256 %s, not %s; nothing was uploaded", sum, *i.SHA256)
}
return s.ImportProjectImage(ctx, *i.Project, i.Name, &api.Upload{Content: file, Size: length}, api.WithSHA256(sum))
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

