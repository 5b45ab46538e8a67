// Package provider has the provider's settings, resources and data sources.
//
// A resource is a plain struct that can create, read, update and delete itself (see object in resource.go).
package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"

	"hearth.internal/sdk/api"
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
	PlanChecks    *string `tfsdk:"plan_checks"`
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
		"plan_checks":    setting("What a plan does about a change that would be refused: `error`, `warn` or `off`. Default: HEARTH_PLAN_CHECKS, else `error`."),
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
	config := api.Config{
		URL: address, APIKey: key, CAFile: cmp.Or(value(given.CAFile), os.Getenv("HEARTH_CA_FILE")), CACertificate: value(given.CACertificate),
	}
	c := &cluster{
		defaultProject: cmp.Or(value(given.Project), os.Getenv("HEARTH_PROJECT")),
		planChecks:     cmp.Or(value(given.PlanChecks), os.Getenv("HEARTH_PLAN_CHECKS"), "error"),
	}
	var err error
	switch {
	case !slices.Contains([]string{"error", "warn", "off"}, c.planChecks):
		err = fmt.Errorf("`plan_checks` or HEARTH_PLAN_CHECKS is %q; expected `error`, `warn` or `off`", c.planChecks)
	case address == "":
		err = c.useContext(cmp.Or(value(given.Context), os.Getenv("HEARTH_CONTEXT")), config)
	case key == "":
		// The CLI's session is never sent to an address that is not its own.
		err = errors.New("`url` needs `api_key` or HEARTH_API_KEY; create a key with `hearth iam key create`")
	default:
		c.client, err = api.New(config)
	}
	if err != nil {
		return nil, err
	}
	// FlashDNS lets this user agent delete a zone's last NS records.
	c.client.UserAgent, c.defaultProject = "terraform-provider-hearth", cmp.Or(c.defaultProject, "default")
	return c, nil
}

// useContext completes the settings from a context of the CLI.
func (c *cluster) useContext(name string, config api.Config) error {
	saved, err := clicontext.Load(clicontext.DefaultPath(), name)
	if err != nil {
		return err
	}
	transport, err := api.NewHTTPClient(cmp.Or(config.CAFile, saved.CA), config.CACertificate)
	if err != nil {
		return err
	}
	c.defaultProject = cmp.Or(c.defaultProject, saved.Project)
	c.client = &api.Client{HTTP: transport, URLs: saved.URLs(), Token: func(context.Context) (string, error) { return config.APIKey, nil }}
	if config.APIKey == "" {
		c.client.Token = func(ctx context.Context) (string, error) { return saved.Token(ctx, transport) }
		c.client.RenewToken = func(ctx context.Context, rejected string) bool { return saved.RenewToken(ctx, transport, rejected) }
		c.credentialsToken = func(ctx context.Context) (string, error) { return saved.CredentialsToken(ctx, transport) }
	}
	return nil
}

func (hearth) Resources(context.Context) []func() resource.Resource {
	return []func() resource.Resource{
		projects.resource, roleBindings.resource, quotas.resource, users.resource, groups.resource, serviceAccounts.resource,
		roles.resource, identityLinks.resource, clientScopes.resource,
		images.resource, vms.resource, placementGroups.resource, backupSchedules.resource, volumes.resource, volumeAttachments.resource,
		vmReplications.resource,
		networks.resource, bridgedNetworks.resource, deviceMappings.resource, vmNics.resource, securityGroups.resource, securityGroupRules.resource,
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
