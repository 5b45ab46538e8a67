package provider

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// dataSource looks one resource up by name, and has the attributes that the API reports.
func (k *kind[M, P]) dataSource() datasource.DataSource { return &lookup[M, P]{kind: k} }

type lookup[M any, P object[M]] struct {
	*kind[M, P]
	cluster *cluster
}

func (d *lookup[M, P]) Metadata(_ context.Context, _ datasource.MetadataRequest, response *datasource.MetadataResponse) {
	response.TypeName = "hearth_" + d.name
}

func (d *lookup[M, P]) Schema(_ context.Context, _ datasource.SchemaRequest, response *datasource.SchemaResponse) {
	all := map[string]schema.Attribute{}
	for name, attribute := range d.schema().Attributes {
		description, required := attribute.GetDescription(), name == "name"
		if slices.Contains(d.lookup, name) {
			all[name] = schema.StringAttribute{Description: description, Required: required, Optional: !required, Computed: !required}
		} else if name != "timeouts" && !slices.Contains(d.writeOnly, name) {
			all[name] = output(attribute.GetType(), description)
		}
	}
	response.Schema = schema.Schema{Description: d.description, Attributes: all}
}

func output(of attr.Type, description string) schema.Attribute {
	switch of := of.(type) {
	case types.ListType:
		return schema.ListAttribute{Computed: true, Description: description, ElementType: of.ElemType}
	case types.SetType:
		return schema.SetAttribute{Computed: true, Description: description, ElementType: of.ElemType}
	case types.MapType:
		return schema.MapAttribute{Computed: true, Description: description, ElementType: of.ElemType}
	}
	switch of {
	case types.BoolType:
		return schema.BoolAttribute{Computed: true, Description: description}
	case types.Int64Type:
		return schema.Int64Attribute{Computed: true, Description: description}
	}
	return schema.StringAttribute{Computed: true, Description: description}
}

func (d *lookup[M, P]) Configure(_ context.Context, request datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	d.cluster, _ = request.ProviderData.(*cluster)
}

func (d *lookup[M, P]) Read(ctx context.Context, request datasource.ReadRequest, response *datasource.ReadResponse) {
	diagnostics, config := &response.Diagnostics, fields(request.Config.Raw)
	empty := d.encode(ctx, new(M), diagnostics)
	arguments := fields(empty)
	for _, name := range d.lookup {
		arguments[name] = config[name]
	}
	model := d.load(ctx, d.cluster.session(diagnostics), tftypes.NewValue(empty.Type(), arguments), forLookups)
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("read"))
	defer cancel()
	if diagnostics.HasError() || d.failed(ctx, "read", model.read(ctx, d.cluster.session(diagnostics)), diagnostics) {
		return
	}
	reported := fields(d.encode(ctx, model, diagnostics))
	for name, given := range config {
		if given.IsNull() {
			config[name] = reported[name]
		}
	}
	response.State.Raw = tftypes.NewValue(request.Config.Raw.Type(), config)
}
