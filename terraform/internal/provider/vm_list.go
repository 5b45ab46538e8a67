package provider

import (
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth.internal/sdk/api"
)

// vmList is the data source hearth_vms.
type vmList struct{ cluster *cluster }

func newVmList() datasource.DataSource { return &vmList{} }

type listedVm struct {
	ID      string            `tfsdk:"id"`
	Name    string            `tfsdk:"name"`
	State   string            `tfsdk:"state"`
	Address *string           `tfsdk:"address"`
	DNSName string            `tfsdk:"dns_name"`
	Labels  map[string]string `tfsdk:"labels"`
}

func (*vmList) Metadata(_ context.Context, _ datasource.MetadataRequest, response *datasource.MetadataResponse) {
	response.TypeName = "hearth_vms"
}

func (*vmList) Schema(_ context.Context, _ datasource.SchemaRequest, response *datasource.SchemaResponse) {
	text := types.StringType
	item := types.ObjectType{AttrTypes: map[string]attr.Type{
		"id": text, "name": text, "state": text, "address": text, "dns_name": text, "labels": types.MapType{ElemType: text},
	}}
	response.Schema = schema.Schema{Description: "The VMs of a project.", Attributes: map[string]schema.Attribute{
		"project": schema.StringAttribute{Optional: true, Computed: true, Description: projectAttribute.Description},
		"labels":  schema.MapAttribute{Optional: true, ElementType: text, Description: "Only VMs that have all of these labels."},
		"vms":     schema.ListAttribute{Computed: true, ElementType: item, Description: "The VMs, in order of creation."},
	}}
}

func (d *vmList) Configure(_ context.Context, request datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	d.cluster, _ = request.ProviderData.(*cluster)
}

func (d *vmList) Read(ctx context.Context, request datasource.ReadRequest, response *datasource.ReadResponse) {
	var model struct {
		Project *string           `tfsdk:"project"`
		Labels  map[string]string `tfsdk:"labels"`
		Vms     []listedVm        `tfsdk:"vms"`
	}
	if response.Diagnostics.Append(request.Config.Get(ctx, &model)...); response.Diagnostics.HasError() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, defaultTimeouts["read"])
	defer cancel()
	s := d.cluster.session(&response.Diagnostics)
	var all []api.Vm
	project, err := s.nameOf(ctx, "project", "", s.project(&model.Project))
	if err == nil && len(model.Labels) == 0 {
		all, err = s.AllVms(ctx, project)
	} else if err == nil {
		all, err = s.SelectVms(ctx, project, selectorOf(model.Labels))
	}
	if err != nil {
		response.Diagnostics.AddError("Cannot read hearth_vms", err.Error())
		return
	}
	model.Vms = []listedVm{}
	// Servers up to release 42771329 ignore the selector.
	for _, vm := range all {
		matches := vm.State != "deleting"
		for key, wanted := range model.Labels {
			label, exists := vm.Labels[strings.ToLower(key)]
			matches = matches && exists && label == wanted
		}
		if matches {
			model.Vms = append(model.Vms, listedVm{vm.ID, vm.Name, vm.State, vm.Address, vm.DNSName, vm.Labels})
		}
	}
	response.Diagnostics.Append(response.State.Set(ctx, &model)...)
}
