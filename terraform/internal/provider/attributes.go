package provider

import (
	"regexp"

	"github.com/hashicorp/terraform-plugin-framework-validators/listvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth/terraform/internal/size"
)

type attributes = map[string]schema.Attribute

// The ways in which an attribute gets its value.
type presence int

const (
	required presence = iota
	optional
	// Optional; without it the server chooses, and its choice stays.
	chosen
	readOnly
)

func (p presence) flags() (isRequired, isOptional, isComputed bool) {
	return p == required, p == optional || p == chosen, p == chosen || p == readOnly
}

// planned converts modifiers to one of the framework's interfaces, all of which they implement.
func planned[T any](p presence, modifiers []modifier) (converted []T) {
	if p == chosen {
		modifiers = append([]modifier{stable}, modifiers...)
	}
	for _, each := range modifiers {
		converted = append(converted, any(each).(T))
	}
	return converted
}

func text(p presence, description string, modifiers ...modifier) schema.StringAttribute {
	attribute := schema.StringAttribute{Description: description, PlanModifiers: planned[planmodifier.String](p, modifiers)}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

func computed(description string, modifiers ...modifier) schema.StringAttribute {
	return text(readOnly, description, modifiers...)
}

func checked(attribute schema.StringAttribute, validators ...validator.String) schema.StringAttribute {
	attribute.Validators = append(attribute.Validators, validators...)
	return attribute
}

func oneOf(attribute schema.StringAttribute, values ...string) schema.StringAttribute {
	return checked(attribute, stringvalidator.OneOf(values...))
}

// conflicting makes an attribute exclude others.
func conflicting(attribute schema.StringAttribute, others ...string) schema.StringAttribute {
	return checked(attribute, stringvalidator.ConflictsWith(convert(others, path.MatchRoot)...))
}

func requiring(attribute schema.StringAttribute, other string) schema.StringAttribute {
	return checked(attribute, stringvalidator.AlsoRequires(path.MatchRoot(other)))
}

// label is the name of a resource that has no dry run, so that a mistake does not show only after the old one is deleted.
func label(description string) schema.StringAttribute {
	return checked(text(required, description, replaces), stringvalidator.RegexMatches(regexp.MustCompile(`^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$`),
		"must be at most 63 lowercase letters, digits and inner hyphens, and start with a letter"))
}

func sizeList(description string, modifiers ...modifier) schema.ListAttribute {
	attribute := textList(optional, description, modifiers...)
	attribute.Validators = append(attribute.Validators, listvalidator.ValueStringsAre(parses(size.Parse)))
	return attribute
}

func byteSize(p presence, description string) schema.StringAttribute {
	canonical := func(text string) string {
		if bytes, err := size.Parse(text); err == nil {
			return size.Format(bytes)
		}
		return text
	}
	return checked(text(p, description, equivalent(canonical)), parses(size.Parse))
}

func number(p presence, description string, modifiers ...modifier) schema.Int64Attribute {
	attribute := schema.Int64Attribute{Description: description, PlanModifiers: planned[planmodifier.Int64](p, modifiers)}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

func boolean(p presence, description string, modifiers ...modifier) schema.BoolAttribute {
	attribute := schema.BoolAttribute{Description: description, PlanModifiers: planned[planmodifier.Bool](p, modifiers)}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

// flag is a boolean with a default.
func flag(byDefault bool, description string, modifiers ...modifier) schema.BoolAttribute {
	attribute := boolean(optional, description, modifiers...)
	attribute.Computed, attribute.Default = true, booldefault.StaticBool(byDefault)
	return attribute
}

func textSet(p presence, description string, modifiers ...modifier) schema.SetAttribute {
	attribute := schema.SetAttribute{
		Description: description, ElementType: types.StringType,
		PlanModifiers: planned[planmodifier.Set](p, modifiers),
		Validators:    []validator.Set{setvalidator.NoNullValues()},
	}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

func numberSet(p presence, description string) schema.SetAttribute {
	attribute := textSet(p, description)
	attribute.ElementType = types.Int64Type
	return attribute
}

func textList(p presence, description string, modifiers ...modifier) schema.ListAttribute {
	attribute := schema.ListAttribute{
		Description: description, ElementType: types.StringType, PlanModifiers: planned[planmodifier.List](p, modifiers),
		Validators: []validator.List{listvalidator.NoNullValues()},
	}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

func textMap(p presence, description string, modifiers ...modifier) schema.MapAttribute {
	attribute := schema.MapAttribute{
		Description: description, ElementType: types.StringType, PlanModifiers: planned[planmodifier.Map](p, modifiers),
		Validators: []validator.Map{mapvalidator.NoNullValues()},
	}
	attribute.Required, attribute.Optional, attribute.Computed = p.flags()
	return attribute
}

var (
	projectAttribute = text(chosen, "The project. Default: the provider's.", replaces)
	nameAttribute    = text(required, "Name, unique in the project.", replaces)
)

func hasDefault(attribute schema.Attribute) bool {
	boolean, _ := attribute.(schema.BoolAttribute)
	text, _ := attribute.(schema.StringAttribute)
	return boolean.Default != nil || text.Default != nil
}
