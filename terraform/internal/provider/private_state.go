package provider

import (
	"context"
	"encoding/json"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// Keys of a resource's private state.
const (
	reportedKey = "reported_v1"
	// Set from an import until the first update.
	importedKey = "imported"
	// Within one call: the attributes that force a replacement.
	replacedByKey = "replaced_by"
	// From the first plan of a replacement to the second: the prior state.
	predecessorKey = "predecessor"
	// From the plan of a replacement to its deletion: the planned values.
	successorKey = "successor"
)

type privateState interface {
	GetKey(context.Context, string) ([]byte, diag.Diagnostics)
	SetKey(context.Context, string, []byte) diag.Diagnostics
}

// setPrivate removes the key if content is nil. It cannot fail for the keys above.
func setPrivate(ctx context.Context, private privateState, key string, content any) {
	var encoded []byte
	if content != nil {
		encoded, _ = json.Marshal(content)
	}
	private.SetKey(ctx, key, encoded)
}

func takePrivate[T any](ctx context.Context, private privateState, key string) (content T) {
	encoded, _ := private.GetKey(ctx, key)
	_ = json.Unmarshal(encoded, &content)
	setPrivate(ctx, private, key, nil)
	return content
}

func isImported(ctx context.Context, private privateState) bool {
	imported, _ := private.GetKey(ctx, importedKey)
	return len(imported) > 0
}

// savePrivateValue stores a state or a plan, which may have unknown values.
func (k *kind[M, P]) savePrivateValue(ctx context.Context, private privateState, key string, raw tftypes.Value, diagnostics *diag.Diagnostics) {
	encoded, err := tfprotov6.NewDynamicValue(raw.Type(), raw)
	if !k.failed(ctx, "plan", err, diagnostics) {
		setPrivate(ctx, private, key, encoded.MsgPack)
	}
}

func (k *kind[M, P]) takePrivateValue(ctx context.Context, private privateState, key string, diagnostics *diag.Diagnostics) (raw tftypes.Value, exists bool) {
	encoded := tfprotov6.DynamicValue{MsgPack: takePrivate[[]byte](ctx, private, key)}
	if len(encoded.MsgPack) == 0 {
		return raw, false
	}
	raw, err := encoded.Unmarshal(k.schema().Type().TerraformType(ctx))
	return raw, !k.failed(ctx, "read the plan of", err, diagnostics)
}
