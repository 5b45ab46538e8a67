// Package clicontext reads the CLI's context file and shares its session.
//
// Refresh tokens rotate, so a refresh follows the CLI's protocol (bin/hearth/src/context.rs): take the lock, read the
// file again, and store the new tokens before using them.
package clicontext

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/BurntSushi/toml"
	"github.com/gofrs/flock"

	"hearth.internal/sdk/api"
)

const (
	formatVersion  = 1
	renewBefore    = 30 * time.Second
	refreshTimeout = 30 * time.Second
	lockPoll       = 50 * time.Millisecond
)

// A Context is one cluster and one sign-in.
type Context struct {
	Aegis, Plasmavmc, Flashdns, Flaredb string
	CA, Project                         string
	Session                             *session
	path, name                          string
}

type session struct {
	AccessToken  string `toml:"access_token"`
	ExpiresAt    uint64 `toml:"expires_at"`
	RefreshToken string `toml:"refresh_token,omitempty"`
}

func (s *session) isFresh() bool {
	return s != nil && s.ExpiresAt > uint64(time.Now().Add(renewBefore).Unix())
}

// DefaultPath is where the CLI keeps its contexts.
func DefaultPath() string {
	base := "/etc"
	if home, err := os.UserHomeDir(); err == nil {
		base = filepath.Join(home, ".config")
	}
	return cmp.Or(os.Getenv("HEARTH_CONFIG"), filepath.Join(cmp.Or(os.Getenv("XDG_CONFIG_HOME"), base), "hearth", "config.toml"))
}

// Load reads the named context, or without a name the current one.
func Load(path, name string) (*Context, error) {
	var file struct {
		Version  int
		Current  string
		Contexts map[string]*Context
	}
	_, err := toml.DecodeFile(path, &file)
	if file.Version > formatVersion {
		return nil, fmt.Errorf("%s has format version %d; upgrade the provider", path, file.Version)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("cannot read %s: %w", path, err)
	}
	name = cmp.Or(name, file.Current, "local")
	found := file.Contexts[name]
	if found == nil {
		return nil, fmt.Errorf("there is no context %q in %s; sign in with `hearth login`, or set `url` and `api_key`", name, path)
	}
	found.path, found.name = path, name
	// The CLI's own copy of the CA, after its directory has been moved.
	if _, err := os.Stat(found.CA); found.CA != "" && err != nil {
		beside := filepath.Join(filepath.Dir(path), "ca-"+regexp.MustCompile(`[^\pL\pN]`).ReplaceAllString(name, "-"))
		if _, err := os.Stat(beside); err == nil {
			found.CA = beside
		}
	}
	return found, nil
}

// URLs returns the base URL of each service. A context has either the cluster's API address or the services' own ports.
func (c *Context) URLs() map[string]string {
	urls := api.URLsAt(c.Aegis)
	if aegis, err := url.Parse(c.Aegis); err == nil && c.Aegis != c.Plasmavmc && c.Aegis != c.Flaredb {
		urls["flashdns"] = "https://" + net.JoinHostPort(aegis.Hostname(), "8081")
		urls["flaredb"] = "https://" + net.JoinHostPort(aegis.Hostname(), "8448")
	}
	for service, own := range map[string]string{"plasmavmc": c.Plasmavmc, "flashdns": c.Flashdns, "flaredb": c.Flaredb} {
		urls[service] = cmp.Or(own, urls[service])
	}
	return urls
}

// Token returns the session's access token, refreshed if it is about to expire.
func (c *Context) Token(ctx context.Context, client *http.Client) (string, error) {
	if now, err := c.reload(); err == nil && now.isFresh() {
		return now.AccessToken, nil
	}
	return c.renew(ctx, client, "", "")
}

// RenewToken refreshes the session after a server has rejected its token, and tells whether the signing key was replaced.
func (c *Context) RenewToken(ctx context.Context, client *http.Client, rejected string) bool {
	renewed, err := c.renew(ctx, client, "", rejected)
	// The header of a JWT names its key.
	oldHeader, _, _ := strings.Cut(rejected, ".")
	newHeader, _, _ := strings.Cut(renewed, ".")
	return err == nil && newHeader != oldHeader
}

// CredentialsToken returns a token that can create users, and that only Aegis accepts. It needs a recent sign-in.
func (c *Context) CredentialsToken(ctx context.Context, client *http.Client) (string, error) {
	return c.renew(ctx, client, "hearth-credentials", "")
}

func (c *Context) renew(ctx context.Context, client *http.Client, audience, rejected string) (string, error) {
	lock := flock.New(c.path + ".lock")
	if _, err := lock.TryLockContext(ctx, lockPoll); err != nil {
		return "", fmt.Errorf("cannot lock %s: %w", lock.Path(), err)
	}
	defer lock.Close()
	now, err := c.reload()
	if err != nil {
		return "", err
	}
	if now.isFresh() && now.AccessToken != rejected && (audience == "" || now.RefreshToken == "") {
		return now.AccessToken, nil
	}
	// An interrupt must not lose the new refresh token.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), refreshTimeout)
	defer cancel()
	renewed, err := c.refresh(ctx, client, now, audience)
	if err != nil {
		return "", err
	}
	token := renewed.AccessToken
	if audience != "" {
		renewed.AccessToken, renewed.ExpiresAt = now.AccessToken, now.ExpiresAt
	}
	if err := c.store(renewed); err != nil {
		return "", fmt.Errorf("cannot store the refreshed session in %s: %w", c.path, err)
	}
	return token, nil
}

func (c *Context) reload() (*session, error) {
	now, err := Load(c.path, c.name)
	if err != nil {
		return nil, err
	}
	if now.Aegis != c.Aegis {
		return nil, fmt.Errorf("the context %q now points at another cluster", c.name)
	}
	return now.Session, nil
}

var errNoSession = errors.New("has no valid session; sign in with `hearth login`")

// refresh retries at once: if the response was lost, Aegis accepts the old token for only five more minutes.
func (c *Context) refresh(ctx context.Context, client *http.Client, old *session, audience string) (*session, error) {
	for attempt := 1; ; attempt++ {
		renewed, err := c.refreshOnce(ctx, client, old, audience)
		if err == nil || errors.Is(err, errNoSession) || attempt == 3 {
			return renewed, err
		}
		select {
		case <-ctx.Done():
			return nil, err
		case <-time.After(time.Duration(attempt) * 500 * time.Millisecond):
		}
	}
}

func (c *Context) refreshOnce(ctx context.Context, client *http.Client, old *session, audience string) (*session, error) {
	ended := fmt.Errorf("the context %q %w", c.name, errNoSession)
	if old == nil || old.RefreshToken == "" {
		return nil, ended
	}
	form := url.Values{"grant_type": {"refresh_token"}, "client_id": {"hearth-cli"}, "refresh_token": {old.RefreshToken}}
	if audience != "" {
		form.Set("audience", audience)
		ended = fmt.Errorf("this needs a sign-in within the last 15 minutes, or an API key: %w", ended)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Aegis+"/oauth2/token", strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	response, err := client.Do(request)
	if err != nil {
		return nil, fmt.Errorf("cannot refresh the session: %w", err)
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusBadRequest || response.StatusCode == http.StatusUnauthorized {
		return nil, ended
	}
	var tokens struct {
		AccessToken  string `json:"access_token"`
		RefreshToken string `json:"refresh_token"`
		ExpiresIn    uint64 `json:"expires_in"`
	}
	if json.NewDecoder(response.Body).Decode(&tokens) != nil || tokens.AccessToken == "" {
		return nil, fmt.Errorf("cannot refresh the session: %s returned %s without a token", request.URL, response.Status)
	}
	return &session{tokens.AccessToken, uint64(time.Now().Unix()) + tokens.ExpiresIn, tokens.RefreshToken}, nil
}

// store replaces the session and keeps everything else. The caller holds the lock.
func (c *Context) store(renewed *session) error {
	var file map[string]any
	if _, err := toml.DecodeFile(c.path, &file); err != nil {
		return err
	}
	contexts, _ := file["contexts"].(map[string]any)
	own, exists := contexts[c.name].(map[string]any)
	if !exists {
		return errors.New("the context has been removed")
	}
	own["session"] = renewed
	temporary, err := os.CreateTemp(filepath.Dir(c.path), ".config-*")
	if err != nil {
		return err
	}
	defer os.Remove(temporary.Name())
	encoder := toml.NewEncoder(temporary)
	encoder.Indent = ""
	if err := errors.Join(encoder.Encode(file), temporary.Sync(), temporary.Close()); err != nil {
		return err
	}
	return os.Rename(temporary.Name(), c.path)
}
