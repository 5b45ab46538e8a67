package api

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"
)

const (
	maxTokenResponseBytes = 64 << 10
	signInTimeout         = 30 * time.Second
	// An access token is replaced this long before it expires.
	renewalMargin = time.Minute
)

// A variable for tests.
var metadataURL = "http://169.254.169.254/latest"

// A proxy would get the identity of its own VM, so the metadata service is always called directly.
var metadataClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 10 * time.Second}

// VMIdentity returns an identity token of the VM in which the program runs. An empty audience means the cluster itself.
func VMIdentity(ctx context.Context, audience string) (string, error) {
	session, err := callMetadata(ctx, http.MethodPut, "/api/token", "X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
	if err != nil {
		return "", err
	}
	path := "/identity/token?audience=" + url.QueryEscape(audience)
	return callMetadata(ctx, http.MethodGet, path, "X-Aws-Ec2-Metadata-Token", session)
}

// OwnVMID returns the ID of the VM in which the program runs. The SMBIOS UUID and the instance ID are no substitute,
// because a restored VM keeps those of its original.
func OwnVMID(ctx context.Context) (string, error) {
	// No service accepts a token for this audience.
	token, err := VMIdentity(ctx, "urn:hearth:vm-id")
	if err != nil {
		return "", err
	}
	_, rest, _ := strings.Cut(token, ".")
	encodedClaims, _, _ := strings.Cut(rest, ".")
	claimsJSON, err := base64.RawURLEncoding.DecodeString(encodedClaims)
	var claims struct{ Sub string }
	if err != nil || json.Unmarshal(claimsJSON, &claims) != nil || claims.Sub == "" {
		return "", errors.New("the metadata service returned no identity token; check that this is a Hearth VM")
	}
	return claims.Sub, nil
}

func callMetadata(ctx context.Context, method, path, headerName, headerValue string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, method, metadataURL+path, nil)
	if err != nil {
		return "", err
	}
	request.Header.Set(headerName, headerValue)
	body, err := readTokenResponse(metadataClient, request)
	if err != nil {
		return "", fmt.Errorf("cannot get this VM's identity, which needs a NIC in a routed network: %w", err)
	}
	return strings.TrimSpace(string(body)), nil
}

// readTokenResponse never returns an [Error], so that a failed sign-in cannot be taken for a missing resource.
func readTokenResponse(client *http.Client, request *http.Request) ([]byte, error) {
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxTokenResponseBytes))
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s returned %s: %.200s", request.URL.Path, response.Status, strings.TrimSpace(string(body)))
	}
	return body, nil
}

// A vmSession exchanges the VM's identity for access tokens of a service account.
type vmSession struct {
	client  *Client
	subject string

	mutex       sync.Mutex
	accessToken string
	renewAt     time.Time
}

func newVMSession(client *Client, serviceAccount string) (*vmSession, error) {
	path := strings.TrimPrefix(serviceAccount, "service-account/")
	project, name, _ := strings.Cut(path, "/")
	if project == "" || name == "" || strings.Contains(name, "/") {
		return nil, fmt.Errorf("%q is not a service account; write it as PROJECT/NAME", serviceAccount)
	}
	return &vmSession{client: client, subject: "service-account/" + path}, nil
}

func (s *vmSession) token(ctx context.Context) (string, error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if time.Now().Before(s.renewAt) {
		return s.accessToken, nil
	}
	if err := s.signIn(ctx); err != nil {
		return "", err
	}
	return s.accessToken, nil
}

func (s *vmSession) renew(_ context.Context, rejected string) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.accessToken == rejected {
		s.renewAt = time.Time{}
	}
	return true
}

func (s *vmSession) signIn(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, signInTimeout)
	defer cancel()
	identity, err := VMIdentity(ctx, "")
	if err != nil {
		return err
	}
	form := url.Values{
		"grant_type":         {"urn:ietf:params:oauth:grant-type:token-exchange"},
		"subject_token_type": {"urn:ietf:params:oauth:token-type:jwt"},
		"subject_token":      {identity},
		"client_id":          {s.subject},
	}
	endpoint := s.client.URLs["aegis"] + "/oauth2/token"
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint, strings.NewReader(form.Encode()))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	body, err := readTokenResponse(s.client.HTTP, request)
	if err != nil {
		return fmt.Errorf("cannot sign in as %s: %w; `hearth iam link list %[1]s` must list this VM", s.subject, err)
	}
	var granted struct {
		AccessToken string `json:"access_token"`
		ExpiresInS  int64  `json:"expires_in"`
	}
	if json.Unmarshal(body, &granted) != nil || granted.AccessToken == "" {
		return fmt.Errorf("%s returned no access token; check that this is the cluster's API address", endpoint)
	}
	s.accessToken = granted.AccessToken
	s.renewAt = time.Now().Add(time.Duration(granted.ExpiresInS)*time.Second - renewalMargin)
	return nil
}
