// Package provider has the provider's settings, resources and data sources.
//
// A resource is a plain struct that can create, read, update and delete itself (see object in resource.go).
package provider

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"

	"hearth/terraform/internal/api"
	"hearth/terraform/internal/clicontext"
)

// New returns the provider.
func New() provider.Provider { return hearth{} }

type hearth struct{}

type settings struct {
	URL           *string `tfsdk:"url"`
	APIKey        *string `tfsdk:"api_key"`
	CAFile        *string `tfsdk:"ca_file"`
	CACertificate *string `tfsdk:"ca_certificate"`
	Context       *string `tfsdk:"context"`
	Project       *string `tfsdk:"project"`
}

// A cluster is what the resources of one provider block share.
type cluster struct {
	*api.Client
	defaultProject string
	// When this provider last created a project. The other services learn of it a moment after Aegis.
	projectCreated atomic.Pointer[time.Time]
}

func (hearth) Metadata(_ context.Context, _ provider.MetadataRequest, response *provider.MetadataResponse) {
	response.TypeName = "hearth"
}

func (hearth) Schema(_ context.Context, _ provider.SchemaRequest, response *provider.SchemaResponse) {
	setting := func(description string) schema.Attribute {
		return schema.StringAttribute{Optional: true, Description: description}
	}
	response.Schema = schema.Schema{Attributes: map[string]schema.Attribute{
		"url":            setting("The cluster's API address. Default: HEARTH_URL, else the CLI's context."),
		"api_key":        schema.StringAttribute{Optional: true, Sensitive: true, Description: "An API key. Default: HEARTH_API_KEY."},
		"ca_file":        setting("A PEM file of the CAs to trust. Default: HEARTH_CA_FILE."),
		"ca_certificate": setting("The CAs to trust, in PEM."),
		"context":        setting("The CLI context to use. Default: HEARTH_CONTEXT, else the current one."),
		"project":        setting("The project of resources that name none. Default: HEARTH_PROJECT, else the context's."),
	}}
}

func (hearth) Configure(ctx context.Context, request provider.ConfigureRequest, response *provider.ConfigureResponse) {
	if !request.Config.Raw.IsFullyKnown() {
		response.Diagnostics.AddError("The provider's settings are not known yet",
			"They depend on another resource. Apply that resource first, with -target.")
		return
	}
	var given settings
	if response.Diagnostics.Append(request.Config.Get(ctx, &given)...); response.Diagnostics.HasError() {
		return
	}
	connected, err := connect(given)
	if err != nil {
		response.Diagnostics.AddError("Cannot configure the Hearth provider", err.Error())
		return
	}
	response.ResourceData, response.DataSourceData = connected, connected
}

// connect takes each setting from the arguments, the environment or the CLI's context, in this order.
func connect(given settings) (*cluster, error) {
	address := value(given.URL)
	if given.Context == nil {
		address = cmp.Or(address, os.Getenv("HEARTH_URL"))
	} else if address != "" {
		return nil, errors.New("set either `url` or `context`")
	}
	if given.CAFile != nil && given.CACertificate != nil {
		return nil, errors.New("set either `ca_file` or `ca_certificate`")
	}
	key := strings.TrimSpace(cmp.Or(value(given.APIKey), os.Getenv("HEARTH_API_KEY")))
	if _, isSet := os.LookupEnv("HEARTH_API_KEY"); key == "" && (isSet || given.APIKey != nil) {
		// A missing secret must not turn into the CLI's session, which may have more permissions.
		return nil, errors.New("`api_key` or HEARTH_API_KEY is empty; set it to a key, or unset it to use the CLI's session")
	}
	caFile := cmp.Or(value(given.CAFile), os.Getenv("HEARTH_CA_FILE"))
	project := cmp.Or(value(given.Project), os.Getenv("HEARTH_PROJECT"))
	client := &api.Client{URLs: api.URLsAt(address), Token: func(context.Context) (string, error) { return key, nil }}
	if address == "" {
		saved, err := clicontext.Load(clicontext.DefaultPath(), cmp.Or(value(given.Context), os.Getenv("HEARTH_CONTEXT")))
		if err != nil {
			return nil, err
		}
		client.URLs, caFile, project = saved.URLs(), cmp.Or(caFile, saved.CA), cmp.Or(project, saved.Project)
		if key == "" {
			client.Token = func(ctx context.Context) (string, error) { return saved.Token(ctx, client.HTTP) }
		}
	} else if parsed, err := url.Parse(address); err != nil || parsed.Scheme != "https" || parsed.Host == "" {
		return nil, fmt.Errorf("%q is not an HTTPS URL such as https://cloud.example.com:8440", address)
	} else if key == "" {
		// The CLI's session is never sent to an address that is not its own.
		return nil, errors.New("`url` needs `api_key` or HEARTH_API_KEY; create a key with `hearth iam key create`")
	}
	var err error
	client.HTTP, err = httpClient(caFile, value(given.CACertificate))
	return &cluster{Client: client, defaultProject: cmp.Or(project, "default")}, err
}

// httpClient trusts the given CAs, or without any those of the system.
func httpClient(caFile, certificates string) (*http.Client, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	if certificates != "" || caFile != "" {
		pem, source := []byte(certificates), "`ca_certificate`"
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

func (hearth) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		projects.resource, roleBindings.resource, quotas.resource,
		images.resource, vms.resource, placementGroups.resource, backupSchedules.resource, volumes.resource, volumeAttachments.resource,
		vmReplications.resource,
		networks.resource, bridgedNetworks.resource, deviceMappings.resource, vmNics.resource, securityGroups.resource,
		ipPools.resource, floatingIPs.resource, portForwards.resource, loadBalancers.resource,
		dnsZones.resource, dnsRecords.resource, databases.resource,
	}
}

func (hearth) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{
		projects.dataSource, images.dataSource, vms.dataSource, volumes.dataSource, networks.dataSource,
		floatingIPs.dataSource, dnsZones.dataSource, databases.dataSource, newVmList,
	}
}
