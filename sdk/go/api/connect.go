package api

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
)

// A Config says where a cluster is and who calls it.
type Config struct {
	// URL is the cluster's API address, such as https://cloud.example.com:8440.
	URL    string
	APIKey string
	// ServiceAccount, as PROJECT/NAME, replaces the API key in a VM that is linked to that account. See [VMIdentity].
	ServiceAccount string
	// The CAs to trust, in a PEM file or as PEM text. Default: those of the system.
	CAFile, CACertificate string
}

// ConfigFromEnv reads HEARTH_URL, HEARTH_API_KEY and HEARTH_CA_FILE, as the CLI does, and HEARTH_SERVICE_ACCOUNT.
func ConfigFromEnv() Config {
	return Config{
		URL:            os.Getenv("HEARTH_URL"),
		APIKey:         os.Getenv("HEARTH_API_KEY"),
		ServiceAccount: os.Getenv("HEARTH_SERVICE_ACCOUNT"),
		CAFile:         os.Getenv("HEARTH_CA_FILE"),
	}
}

// New returns a client. It does not connect yet.
func New(config Config) (*Client, error) {
	if parsed, err := url.Parse(config.URL); err != nil || parsed.Scheme != "https" || parsed.Host == "" {
		return nil, fmt.Errorf("%q is not an HTTPS URL such as https://cloud.example.com:8440", config.URL)
	}
	key := strings.TrimSpace(config.APIKey)
	if key == "" && config.ServiceAccount == "" {
		return nil, errors.New("the API key is empty; create one with `hearth iam api-key create`")
	}
	if key != "" && config.ServiceAccount != "" {
		return nil, errors.New("both an API key and a service account are set; remove one of them")
	}
	transport, err := NewHTTPClient(config.CAFile, config.CACertificate)
	if err != nil {
		return nil, err
	}
	client := &Client{HTTP: transport, URLs: URLsAt(config.URL)}
	if key != "" {
		client.Token = func(context.Context) (string, error) { return key, nil }
		return client, nil
	}
	session, err := newVMSession(client, config.ServiceAccount)
	if err != nil {
		return nil, err
	}
	client.Token = session.token
	client.RenewToken = session.renew
	return client, nil
}

// NewHTTPClient trusts the given CAs, or without any those of the system.
func NewHTTPClient(caFile, certificates string) (*http.Client, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	if certificates != "" || caFile != "" {
		pem, source := []byte(certificates), "the CA certificate"
		if certificates == "" {
			var err error
			if pem, err = os.ReadFile(caFile); err != nil {
				return nil, fmt.Errorf("cannot read the CA file: %w", err)
			}
			source = caFile
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s has no PEM certificate; use pki/ca.crt of a node's data directory", source)
		}
	}
	noRedirects := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{Transport: transport, CheckRedirect: noRedirects}, nil
}
