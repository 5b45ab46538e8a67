package provider

import (
	"context"
	"math/big"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// A modifier adjusts the plan of one attribute, of any type, of an existing resource.
type modifier func(*change)

type change struct {
	old, new, configured attr.Value
	// All attributes of the resource.
	state, plan, config map[string]tftypes.Value
	imported            bool
	replace             bool
}

// stable keeps a computed value.
func stable(c *change) {
	if c.new.IsUnknown() && c.configured.IsNull() {
		c.new = c.old
	}
}

// stableUnless keeps a computed value while the attribute that it follows from stays.
func stableUnless(other string) modifier {
	return func(c *change) {
		if c.plan[other].Equal(c.state[other]) {
			stable(c)
		}
	}
}

// replaces makes a change of the attribute replace the resource.
func replaces(c *change) {
	c.replace = !c.new.Equal(c.old) && !(isEmpty(c.new) && isEmpty(c.old))
}

// replacesUnlessImported is for attributes that the API does not report: an imported resource takes the configured value.
func replacesUnlessImported(c *change) {
	if !c.imported {
		replaces(c)
	}
}

// replacesUnlessOriginIsLost is for what a volume was copied from. A restore loses that, and an import need not repeat it.
func replacesUnlessOriginIsLost(c *change) {
	hasOrigin := func(all map[string]tftypes.Value) bool {
		return !all["image"].IsNull() || !all["source"].IsNull()
	}
	if !c.imported || (hasOrigin(c.state) && hasOrigin(c.config)) {
		replaces(c)
	}
}

func isEmpty(v attr.Value) bool {
	switch collection := v.(type) {
	case types.Set:
		return !v.IsUnknown() && len(collection.Elements()) == 0
	case types.List:
		return !v.IsUnknown() && len(collection.Elements()) == 0
	case types.Map:
		return !v.IsUnknown() && len(collection.Elements()) == 0
	}
	return false
}

// equivalent ignores a change between two spellings of one value.
func equivalent(canonical func(string) string) modifier {
	return func(c *change) {
		old, hadValue := textOf(c.old)
		if planned, hasValue := textOf(c.new); hadValue && hasValue && canonical(old) == canonical(planned) {
			c.new = c.old
		}
	}
}

// orID ignores a change from the name of a resource to its ID, which the other attribute has.
func orID(other string) modifier {
	return func(c *change) {
		if planned, hasValue := textOf(c.new); hasValue && !c.old.IsNull() && planned == textIn(c.state, other) {
			c.new = c.old
		}
	}
}

func textOf(v attr.Value) (string, bool) {
	text, isText := v.(types.String)
	return text.ValueString(), isText && !v.IsNull() && !v.IsUnknown()
}

// textIn returns a string attribute, or nothing if it is null or unknown.
func textIn(object map[string]tftypes.Value, name string) (text string) {
	_ = object[name].As(&text)
	return text
}

func numberIn(object map[string]tftypes.Value, name string) int64 {
	var number big.Float
	_ = object[name].As(&number)
	whole, _ := number.Int64()
	return whole
}

func modify[V attr.Value](
	ctx context.Context, m modifier, at path.Path, state tfsdk.State, plan tfsdk.Plan, config tfsdk.Config, private privateState,
	old, planned, configured V,
) (V, bool) {
	if state.Raw.IsNull() || plan.Raw.IsNull() {
		return planned, false
	}
	c := change{old, planned, configured, fields(state.Raw), fields(plan.Raw), fields(config.Raw), isImported(ctx, private), false}
	m(&c)
	if c.replace {
		// The framework does not tell ModifyPlan.
		setPrivate(ctx, private, replacedByKey, append(takePrivate[[]string](ctx, private, replacedByKey), at.String()))
	}
	return c.new.(V), c.replace
}

func (modifier) Description(context.Context) string         { return "" }
func (modifier) MarkdownDescription(context.Context) string { return "" }

func (m modifier) PlanModifyString(ctx context.Context, q planmodifier.StringRequest, r *planmodifier.StringResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifyInt64(ctx context.Context, q planmodifier.Int64Request, r *planmodifier.Int64Response) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifyBool(ctx context.Context, q planmodifier.BoolRequest, r *planmodifier.BoolResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifyList(ctx context.Context, q planmodifier.ListRequest, r *planmodifier.ListResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifySet(ctx context.Context, q planmodifier.SetRequest, r *planmodifier.SetResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifyMap(ctx context.Context, q planmodifier.MapRequest, r *planmodifier.MapResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

func (m modifier) PlanModifyObject(ctx context.Context, q planmodifier.ObjectRequest, r *planmodifier.ObjectResponse) {
	r.PlanValue, r.RequiresReplace = modify(ctx, m, q.Path, q.State, q.Plan, q.Config, r.Private, q.StateValue, q.PlanValue, q.ConfigValue)
}

// parser validates a string by parsing it.
type parser func(string) error

func parses[T any](parse func(string) (T, error)) parser {
	return func(text string) error {
		_, err := parse(text)
		return err
	}
}

func (parser) Description(context.Context) string         { return "" }
func (parser) MarkdownDescription(context.Context) string { return "" }

func (p parser) ValidateString(_ context.Context, request validator.StringRequest, response *validator.StringResponse) {
	if text, hasValue := textOf(request.ConfigValue); hasValue {
		if err := p(text); err != nil {
			response.Diagnostics.AddAttributeError(request.Path, "Invalid value", err.Error())
		}
	}
}
