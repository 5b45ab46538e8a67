package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
)

// allowList is a set that restricts access, but whose empty value means its default instead of "nothing".
func allowList(description, fallback string) schema.SetAttribute {
	attribute := textSet(optional, description+" Default: "+fallback+".")
	attribute.Validators = append(attribute.Validators, emptyMeans(fallback))
	return attribute
}

// emptyMeans only warns, because modules pass `[]` for "not set".
type emptyMeans string

func (e emptyMeans) Description(context.Context) string {
	return "It means the default: " + string(e) + ". Omit the attribute or set it to null if you want that."
}

func (e emptyMeans) MarkdownDescription(ctx context.Context) string { return e.Description(ctx) }

func (e emptyMeans) ValidateSet(ctx context.Context, request validator.SetRequest, response *validator.SetResponse) {
	if set := request.ConfigValue; !set.IsNull() && !set.IsUnknown() && len(set.Elements()) == 0 {
		response.Diagnostics.AddAttributeWarning(request.Path, "An empty list does not deny access", e.Description(ctx))
	}
}
