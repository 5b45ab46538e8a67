package provider

// The servers normalize values: `2048MiB` comes back as `2GiB`, `80,443/tcp` as two rules, `baseline` as a CPU model.
// Instead of repeating their rules, the provider records a digest of each attribute as the API reported it after an apply.
// While the API reports the same, the state keeps the configuration's spelling. Anything else is drift.

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// applied returns the state after a create or update: the plan, completed by what the API reports.
func (k *kind[M, P]) applied(
	ctx context.Context, config, plan tftypes.Value, model P, private privateState, diagnostics *diag.Diagnostics,
) tftypes.Value {
	state, planned, configured := fields(k.encode(ctx, model, diagnostics)), fields(plan), fields(config)
	digests := map[string]string{}
	for name, attribute := range k.schema().Attributes {
		if !attribute.IsComputed() || !configured[name].IsNull() {
			digests[name] = digest(state[name])
		}
		if planned[name].IsFullyKnown() {
			state[name] = planned[name]
		}
	}
	encoded, _ := json.Marshal(digests)
	diagnostics.Append(private.SetKey(ctx, reportedKey, encoded)...)
	return tftypes.NewValue(plan.Type(), state)
}

// refreshed returns the state after a read.
func (k *kind[M, P]) refreshed(
	ctx context.Context, prior tftypes.Value, model P, private privateState, diagnostics *diag.Diagnostics,
) tftypes.Value {
	encoded, problems := private.GetKey(ctx, reportedKey)
	diagnostics.Append(problems...)
	var digests map[string]string
	// Without digests, as after an import, the API's spelling is used.
	_ = json.Unmarshal(encoded, &digests)
	state, before := fields(k.encode(ctx, model, diagnostics)), fields(prior)
	for name, recorded := range digests {
		if reported, exists := state[name]; exists && digest(reported) == recorded {
			state[name] = before[name]
		} else {
			// The state no longer has the spelling that the digest stands for.
			delete(digests, name)
		}
	}
	if digests != nil {
		encoded, _ = json.Marshal(digests)
		diagnostics.Append(private.SetKey(ctx, reportedKey, encoded)...)
	}
	return tftypes.NewValue(prior.Type(), state)
}

func digest(value tftypes.Value) string {
	return fmt.Sprintf("%.12x", sha256.Sum256([]byte(value.String())))
}

// fields returns a copy of an object's attributes.
func fields(object tftypes.Value) map[string]tftypes.Value {
	all := map[string]tftypes.Value{}
	// This fails only for values that are not objects.
	_ = object.As(&all)
	return maps.Clone(all)
}

// withText sets a string attribute, which may be nil or unknown.
func withText(object tftypes.Value, name string, text any) tftypes.Value {
	all := fields(object)
	all[name] = tftypes.NewValue(tftypes.String, text)
	return tftypes.NewValue(object.Type(), all)
}

func isTrue(flag tftypes.Value) (holds bool) { return flag.As(&holds) == nil && holds }

func unknownAsNull(raw tftypes.Value) tftypes.Value {
	known, _ := tftypes.Transform(raw, func(_ *tftypes.AttributePath, part tftypes.Value) (tftypes.Value, error) {
		if part.IsKnown() {
			return part, nil
		}
		return tftypes.NewValue(part.Type(), nil), nil
	})
	return known
}
